package gap

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// CountUndelivered returns the number of events that have been committed, but are not in the stream.
// It adds up:
//   - the rows that have no receipt (no record of their delivery), except dead letters and held events;
//   - the events that only the slot has, because their rows were deleted;
//   - the events that are queued for the leader, or that the stream has lost.
//
// It changes nothing. The stream may be nil; what it has lost is then not counted.
func CountUndelivered(ctx context.Context, conn *pg.Conn, stream continuity.Stream, outbox definition.Outbox) (int64, error) {
	conn, err := conn.Another(ctx)
	if err != nil {
		return 0, err
	}
	defer conn.Release(ctx)

	if err := WaitForReceipts(ctx, conn, outbox); err != nil {
		return 0, err
	}

	s, err := Open(ctx, conn, outbox, new(progress.Reporter))
	if err != nil {
		return 0, err
	}

	base, err := s.Begin(ctx)
	if err != nil {
		return 0, err
	}

	selected, err := base.SelectUnaccounted(ctx, WholeTable())
	if err != nil {
		return 0, err
	}

	if err := addRowlessEvents(ctx, selected); err != nil {
		return 0, err
	}

	if err := selected.ruleOutUnreceipted(ctx, stream); err != nil {
		return 0, err
	}

	// The events of the slot may have receipts already. This also removes the events that are queued
	// for the leader, which Len counts below.
	if _, err := selected.candidates.ruleOut(ctx, base.Ledger.Events.AccountedFor(ledger.FromStart), Found, Reported); err != nil {
		return 0, err
	}

	history, err := continuity.Check(ctx, base.Ledger.Log, stream)
	if err != nil {
		return 0, err
	}

	queued, err := base.Damage.QueueLen(ctx, history)

	return selected.candidates.count(Found, Reported) + queued.Events(), err
}

// selectRowlessSQL copies the slot's events (outbox_pending) that have no row to the undelivered
// events (outbox_candidate).
const selectRowlessSQL = `
	INSERT INTO pg_temp.outbox_candidate
	SELECT n, 'found', event_id
	FROM pg_temp.outbox_pending p
	WHERE NOT EXISTS (SELECT FROM {outbox} o WHERE {event_id} COLLATE "default" = p.event_id)`

// addRowlessEvents adds the events that only the slot has to the candidates.
func addRowlessEvents(ctx context.Context, s Selection) error {
	info, err := slot.Read(ctx, s.Conn, s.Outbox.Slot)
	if err != nil || info.Health() != slot.Usable {
		return err
	}

	pending, err := s.Slot.readPending(ctx, slot.PeekCopy)
	if slot.IsUnreadable(err) {
		return nil
	}
	if err != nil || pending.count == 0 {
		return err
	}

	_, err = s.candidates.modify(ctx, s.Table.SQL(selectRowlessSQL))

	return err
}
