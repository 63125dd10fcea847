package reconcile

import (
	"context"
	"fmt"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// A database that has no usable slot and no receipts for the newest messages has either lost its leader
// or been restored from a backup. In the second case those messages belong to rows that no longer exist, and
// a sequence issues their IDs again. Comparing positions with the end of the WAL reveals that only until the
// WAL has grown.

// refuseOlderCopy fails if a message without a receipt cannot have come from this database: it stems from
// another table, or from WAL beyond the point to which the server has recovered. The stream may be nil.
func (c *comparison) refuseOlderCopy(ctx context.Context, stream Stream) error {
	if stream == nil {
		return nil
	}

	state, err := receipt.Compare(ctx, c.ledger, stream)
	if err != nil {
		return err
	}

	server, err := catalog.ReadServer(ctx, c.conn)
	if err != nil {
		return err
	}

	// This is on the clock of NATS.
	startedAt := state.Stream.ServerTime.Add(-server.Now.Sub(server.StartedAt))

	return c.scanUnreceipted(ctx, stream, state, func(m *jsadmin.MessageInfo) error {
		// An invalid position is zero, which is on no timeline.
		position, _ := decode.ParsePosition(m.Position)

		isOnTimeline := m.SystemID() == server.SystemIdentifier && position.Timeline == server.Timeline
		wasNotRecovered := m.StoredAt.Before(startedAt) && server.RecoveredLSN != 0 && position.CommitLSN > server.RecoveredLSN

		if !isOnTimeline || (!wasNotRecovered && !c.isOtherTable()) {
			return nil
		}

		message := fmt.Sprintf("stream %q contains event %q of this outbox at position %s, which this database has not committed: "+
			"this is an older copy of the database", c.outbox.Stream, m.EventID, position)

		return fault.NewOperator(fault.CodePositionAhead, message,
			"after a restore: begin a new timeline (docs/OPERATING.md), then "+c.outbox.Command("recover"), nil)
	})
}

// isOtherTable reports whether the table has been created anew since the last session, as from a dump.
func (c *comparison) isOtherTable() bool {
	recorded := c.state.Fingerprint.Table()

	return recorded != "" && recorded != c.fingerprint.Table()
}

// doubtEarlierMessages keeps the messages before an LSN from serving as proof for rows whose IDs can be
// reissued, unless this is certainly the database that the newest receipt was written in.
func (c *comparison) doubtEarlierMessages(ctx context.Context, lsn pglogrepl.LSN) error {
	server, err := catalog.ReadServer(ctx, c.conn)
	if err != nil {
		return err
	}

	head, err := c.ledger.Head(ctx)
	if err != nil {
		return err
	}

	newest, err := c.ledger.Latest(ctx, head.Number)
	if err != nil {
		return err
	}

	// Like that of a request, this LSN is odd, so the leader expects no event there.
	position := decode.Position{Timeline: server.Timeline, CommitLSN: (lsn - 3) | 1}
	mark := receipt.Mark{SystemID: server.SystemIdentifier, Position: position}

	if head.Number == 0 {
		return c.ledger.RaiseMark(ctx, receipt.Receipt{IdleAt: server.Now}, mark)
	}

	mayBeRestored := c.isOtherTable() || newest.StoredAt.Before(server.StartedAt)
	if !mayBeRestored || c.table.HasUUIDs() || newest.Mark.SystemID != server.SystemIdentifier {
		return nil
	}

	return c.ledger.RaiseMark(ctx, newest, mark)
}
