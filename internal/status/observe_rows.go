package status

import (
	"context"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
)

// rowCheck is the result of comparing the table with the receipts. It holds until the slot moves.
type rowCheck struct {
	confirmedLSN   pglogrepl.LSN
	mayHaveSkipped bool
}

// checkRows sets s.MayHaveSkippedRows. A leader that has crashed leaves its slot ahead of its record, and so
// does someone who advances the slot. Until the next leader's audit, only the rows can tell the two apart.
func (o *Observer) checkRows(ctx context.Context, s *Snapshot, audience Audience) {
	isSlotEmpty := s.Backlog != nil && s.Backlog.Events == 0
	isInDoubt := s.Activity.Leader() == nil && s.isSlotAhead() && isSlotEmpty
	if !isInDoubt || audience == Unattended {
		return
	}

	if confirmedLSN := s.Activity.Slot.ConfirmedLSN(); confirmedLSN != o.rows.confirmedLSN {
		hasUndelivered, err := o.hasUndeliveredRows(ctx)

		// A table that is too large to compare in time is not tried again.
		o.rows = rowCheck{confirmedLSN: confirmedLSN, mayHaveSkipped: hasUndelivered || err != nil}
	}

	s.MayHaveSkippedRows = o.rows.mayHaveSkipped
}

func (o *Observer) hasUndeliveredRows(ctx context.Context) (found bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()

	var stream reconcile.Stream
	if o.client != nil {
		stream = o.client.Reader(o.Outbox.Stream)
	}

	// The comparison changes settings, so it cannot use the pool.
	err = o.DB.Dedicated(ctx, func(conn *pg.Conn) error {
		found, err = reconcile.HasUndeliveredRows(ctx, conn, stream, o.Outbox)

		return err
	})

	return found, err
}
