package gap

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/damage"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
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

	base, err := Begin(ctx, conn, outbox, new(progress.Reporter))
	if err != nil {
		return 0, err
	}

	c, err := base.selectUnaccounted(ctx, WholeTable())
	if err != nil {
		return 0, err
	}

	if err := c.addRowlessEvents(ctx); err != nil {
		return 0, err
	}

	if err := c.ruleOutUnreceipted(ctx, stream); err != nil {
		return 0, err
	}

	// The events of the slot may have receipts already. This also removes the events that are queued
	// for the leader, which QueueLen counts below.
	if _, err := c.candidates.ruleOut(ctx, c.ledger.Events.AccountedFor(ledger.FromStart), Found, Reported); err != nil {
		return 0, err
	}

	history, err := continuity.Check(ctx, c.ledger.Log, stream)
	if err != nil {
		return 0, err
	}

	queued, err := damage.New(conn, outbox).QueueLen(ctx, history)

	return c.candidates.count(Found, Reported) + queued.Events(), err
}

// selectRowlessSQL copies the slot's events (outbox_pending) that have no row to the undelivered
// events (outbox_candidate).
const selectRowlessSQL = `
	INSERT INTO pg_temp.outbox_candidate
	SELECT n, 'found', event_id
	FROM pg_temp.outbox_pending p
	WHERE NOT EXISTS (SELECT FROM {outbox} o WHERE {event_id} COLLATE "default" = p.event_id)`

// addRowlessEvents adds the events that only the slot has to the candidates.
func (c *comparison) addRowlessEvents(ctx context.Context) error {
	info, err := slot.Read(ctx, c.conn, c.outbox.Slot)
	if err != nil || info.Health() != slot.Usable {
		return err
	}

	pending, err := c.readPending(ctx, slot.PeekCopy)
	if slot.IsUnreadable(err) {
		return nil
	}
	if err != nil || pending.count == 0 {
		return err
	}

	_, err = c.candidates.modify(ctx, c.table.SQL(selectRowlessSQL))

	return err
}

// CountUnaccounted returns the number of rows that are not accounted for, whatever the slot and the stream have.
func (b Baseline) CountUnaccounted(ctx context.Context) (int64, error) {
	c, err := b.selectUnaccounted(ctx, WholeTable())
	if err != nil {
		return 0, err
	}

	return c.candidates.count(Found, Reported), nil
}

const countRefillSQL = `
	SELECT count(*)
	FROM {outbox} o
	WHERE {row_filter}
	  AND EXISTS (SELECT FROM ({unconfirmed}) event WHERE event.event_id = {event_id} COLLATE "default")
	  AND NOT EXISTS (SELECT FROM ({published}) event WHERE event.event_id = {event_id} COLLATE "default")`

// CountRefill returns how many events a refill publishes: those that the stream has lost, and that still have a row.
func (w *Workspace) CountRefill(ctx context.Context, reader continuity.Stream, history continuity.History) (count int64, err error) {
	published, err := w.listUnreceipted(ctx, reader, history)
	if err != nil {
		return 0, err
	}

	unconfirmed := history.Unconfirmed(w.ledger.Events)
	statement := w.table.SQL(countRefillSQL, "{unconfirmed}", string(unconfirmed), "{published}", string(published.ids()))

	if _, err := outboxtable.Join(ctx, w.conn, statement, nil, &count); err != nil {
		return 0, fmt.Errorf("count rows of %s: %w", w.outbox.Table, err)
	}

	return count, nil
}
