package reconcile

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// This file fills in an [identity]. It reads the ledger, the server, the slot, and the messages after
// the newest receipt. It must not mistake the work of a running leader for a restore, so the order of
// the reads matters.

func readIdentity(ctx context.Context, conn *pg.Conn, reader Stream, outbox definition.Outbox) (id *identity, err error) {
	receipts := ledger.New(conn, outbox)
	id = &identity{outbox: outbox}

	var continuity ledger.Continuity
	if reader != nil {
		if continuity, err = ledger.CheckContinuity(ctx, receipts.Log, reader); err != nil {
			return nil, err
		}
	}

	// The server is read afterwards, so that its WAL contains every event that a running leader has published.
	if id.server, err = catalog.ReadServer(ctx, conn); err != nil {
		return nil, err
	}

	// A standby server is always behind, and nothing can be written to it.
	if id.server.InRecovery {
		return id, nil
	}

	if id.endLSN, err = readEndOfWAL(ctx, conn); err != nil {
		return nil, err
	}

	state, err := receipts.Source.State(ctx)
	if err != nil {
		return nil, err
	}

	info, err := slot.Read(ctx, conn, outbox.Slot)
	if err != nil {
		return nil, err
	}

	id.isRestored = state.Table.IsRestoredIn(id.server.SystemIdentifier)
	id.isFromOtherCluster = state.Table.SystemID != "" && state.Table.SystemID != id.server.SystemIdentifier
	id.recordedTimeline = state.Timeline
	id.hasSlot = info.Health() == slot.Usable

	if reader == nil {
		return id, nil
	}

	if err := id.readUnreceipted(ctx, reader, continuity); err != nil {
		return nil, err
	}

	if !id.hasSlot || id.beforeStart == (ledger.Event{}) {
		return id, nil
	}

	// If a leader has merely crashed before the receipt, the slot has not passed the event and still holds it.
	if id.beforeStart.Position.CommitLSN >= info.ConfirmedLSN() {
		id.isMissingFromSlot, err = isMissingFromSlot(ctx, conn, outbox, id.beforeStart)
	} else {
		id.isPassedUnrecorded, err = isUnrecordedAndReissuable(ctx, conn, outbox, continuity)
	}

	return id, err
}

// isUnrecordedAndReissuable is for messages that the slot has passed although they have no receipt. A
// leader confirms an event only after its receipt, so the slot has been recreated, as Patroni does
// after a restore. It reports whether the messages still have no receipt, and have IDs that a
// sequence may issue again.
func isUnrecordedAndReissuable(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, c ledger.Continuity) (bool, error) {
	fingerprint, err := outboxtable.ReadFingerprint(ctx, conn, outbox)
	if err != nil || fingerprint.HasUUIDs {
		return false, err
	}

	// A running leader may have recorded them just now.
	newest, err := ledger.New(conn, outbox).Log.Latest(ctx, math.MaxInt64)

	return newest.Number > 0 && newest.Number == c.Valid.Number, err
}

func readEndOfWAL(ctx context.Context, conn *pg.Conn) (lsn pglogrepl.LSN, err error) {
	if err := conn.QueryRow(ctx, "SELECT pg_current_wal_flush_lsn()::text").Scan(&lsn); err != nil {
		return 0, fmt.Errorf("read the end of the WAL: %w", err)
	}

	return lsn, nil
}

// readUnreceipted examines the newest valid receipt, and the messages after it.
func (id *identity) readUnreceipted(ctx context.Context, reader Stream, c ledger.Continuity) error {
	id.hasReadStream = true
	id.continuity = c

	localSystemID := id.server.SystemIdentifier
	mark := c.Valid.Mark

	if mark.Sequence > 0 && mark.SystemID != localSystemID {
		id.otherSystemID = mark.SystemID
	}

	return scanUnreceipted(ctx, reader, id.outbox, c, func(m *stream.MessageInfo) error {
		if m.SystemID() != localSystemID {
			id.otherSystemID = m.SystemID()
			return nil
		}

		event, isUndecided := id.undecidedEvent(m)
		if !isUndecided {
			return nil
		}

		if event.Position.Compare(id.newest.Position) > 0 {
			id.newest = event
		}

		// The messages of an earlier timeline are left to the leader, which reports them as orphans.
		isFromSlot := event.Position.Timeline == id.server.Timeline && !event.Position.IsBetweenCommits()
		if isFromSlot && id.predatesStart(m) {
			id.beforeStart = event
		}

		return nil
	})
}

// scanUnreceipted visits the messages of an outbox that follow its newest valid receipt.
func scanUnreceipted(ctx context.Context, reader Stream, outbox definition.Outbox, c ledger.Continuity, visit func(*stream.MessageInfo) error) error {
	firstSequence := ledger.ScanStart(ctx, reader, c.Stream, c.Valid.Mark.Sequence, c.Valid.IdleAt)

	return reader.Scan(ctx, firstSequence, c.Stream.LastSequence, func(m *stream.MessageInfo) error {
		if m.SourceName() != outbox.Source {
			return nil
		}

		return visit(m)
	})
}

// undecidedEvent returns the event of a message, and whether it is one of this cluster that follows the mark. The
// mark has been raised past the messages that recover or setup has dealt with.
func (id *identity) undecidedEvent(m *stream.MessageInfo) (_ ledger.Event, isUndecided bool) {
	position, err := decode.ParsePosition(m.Position)
	if err != nil || m.SystemID() != id.server.SystemIdentifier {
		return ledger.Event{}, false
	}

	mark := id.continuity.Valid.Mark
	isDecided := mark.SystemID == m.SystemID() && position.Compare(mark.Position) <= 0

	return ledger.Event{ID: m.EventID, Position: position}, !isDecided
}

// predatesStart reports whether a message was stored before PostgreSQL was started. The clocks of the two
// servers may differ, so it compares ages.
func (id *identity) predatesStart(m *stream.MessageInfo) bool {
	return id.continuity.Stream.ServerTime.Sub(m.StoredAt) > id.server.Now.Sub(id.server.StartedAt)
}

// slotSearchTimeout is how long a session waits for the server to decode the WAL up to an event.
const slotSearchTimeout = 30 * time.Second

// isMissingFromSlot reports whether the slot does not hold an event that it has yet to pass. The
// database has never committed it then. That reveals a snapshot of a server that was shut down
// cleanly, which has no recovery to show where its WAL ended.
//
// If the slot cannot be searched, it reports false. A session still fails once it reaches the event's
// position.
func isMissingFromSlot(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, event ledger.Event) (bool, error) {
	searchCtx, cancel := context.WithTimeout(ctx, slotSearchTimeout)
	defer cancel()

	isHeld := false

	searchErr := slot.PeekCopyUpTo(searchCtx, conn, outbox, event.Position.CommitLSN, func(eventID string, commitLSN pglogrepl.LSN) {
		isHeld = isHeld || (commitLSN == event.Position.CommitLSN && eventID == event.ID)
	})
	if isHeld || searchErr != nil {
		return false, ctx.Err()
	}

	// A running leader may have confirmed the event just now.
	info, err := slot.Read(ctx, conn, outbox.Slot)

	return info != nil && info.ConfirmedLSN() <= event.Position.CommitLSN, err
}
