package forwarder

import (
	"context"
	"log/slog"
	"slices"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// restoreRange spans the events that the stream has lost in a rollback and that the slot will not
// send again. Both bounds are exclusive, and the zero value is empty.
type restoreRange struct {
	after  decode.Position
	before decode.Position
}

func (r restoreRange) isEmpty() bool {
	return r.after.Compare(r.before) >= 0
}

func (r restoreRange) contains(position decode.Position) bool {
	return position.Compare(r.after) > 0 && position.Compare(r.before) < 0
}

// planRestore returns the events to read from the outbox table before streaming from the slot, and
// rewinds the window so that they come next. The high-water mark must be up to date.
func (p *publisher) planRestore() restoreRange {
	missing := restoreRange{after: p.mark.localPosition(), before: p.window.nextPosition}
	if missing.isEmpty() || !p.mark.isRestoring() {
		return restoreRange{}
	}

	p.window.continueAfter(missing.after)

	return missing
}

// finishRestore gives up on the void receipts that remain once the slot has caught up. They can
// only name transactions that PostgreSQL itself has lost in a failover.
func (p *publisher) finishRestore() {
	caughtUp := p.window.confirmableLSN() > p.origin.WALEndLSN

	if caughtUp && p.mark.isRestoring() {
		p.advancePast(p.mark.lastVoid)
	}
}

// advancePast moves the high-water mark past an event that will not be republished, and records
// the new mark in a receipt. Otherwise the next session would try to restore the event again.
func (p *publisher) advancePast(position decode.Position) {
	p.mark.raiseToEvent(p.origin.SystemID, receipt.Event{Position: position})
	p.receipts.Add(p.mark.Mark)
}

// restorer reads the events that the stream has lost from the outbox table.
type restorer struct {
	receipts voidReceipts
	table    outboxTable
	encoder  *sink.Encoder
	queue    *queue
	status   *statusTracker
	log      *slog.Logger
}

// run queues the events of void receipts with their original positions, as if the slot had sent
// them. The order matters beyond the guarantee itself: consumers on nats-server 2.12 skip
// sequences that they have already seen, so each sequence must get the same event again.
func (r *restorer) run(ctx context.Context, missing restoreRange) error {
	for !missing.isEmpty() {
		page, err := r.receipts.VoidAfter(ctx, missing.after)
		if err != nil {
			return err
		}
		if len(page) == 0 {
			return nil
		}

		if err := r.queueRows(ctx, eventsInRange(page, missing), page[0].StoredAt); err != nil {
			return err
		}

		missing.after = page[len(page)-1].Mark.Position
	}

	return nil
}

// eventsInRange returns the distinct events of the receipts within a range, ordered by position.
func eventsInRange(receipts []receipt.Receipt, missing restoreRange) []receipt.Event {
	var events []receipt.Event
	for _, r := range receipts {
		// A receipt's mark may be an event that it does not list. An entry without an ID stands in
		// for it, so that the high-water mark advances that far.
		end := receipt.Event{Position: r.Mark.Position}

		events = append(events, r.Events...)
		events = append(events, end)
	}

	events = slices.DeleteFunc(events, func(e receipt.Event) bool { return !missing.contains(e.Position) })
	slices.SortStableFunc(events, func(a, b receipt.Event) int { return a.Position.Compare(b.Position) })

	return slices.CompactFunc(events, func(a, b receipt.Event) bool { return a.Position == b.Position })
}

// queueRows queues the rows of events. The time of their receipt substitutes for the commit time.
func (r *restorer) queueRows(ctx context.Context, events []receipt.Event, storedAt time.Time) error {
	ids := make([]string, len(events))
	for i, event := range events {
		ids[i] = event.ID
	}

	var lostIDs []string
	defer func() { r.reportLost(lostIDs) }()

	return r.table.readRows(ctx, ids, func(i int, row *decode.Event) error {
		e := r.newEntry(events[i], row, storedAt)
		if e.lost && e.id != "" {
			lostIDs = append(lostIDs, e.id)
		}

		r.queue.put(ctx, change{entry: e})

		return ctx.Err()
	})
}

// newEntry combines an event of a receipt with its row, which is nil if it has been deleted.
func (r *restorer) newEntry(event receipt.Event, row *decode.Event, commitTime time.Time) *entry {
	e := &entry{id: event.ID, event: row, lost: row == nil}
	if e.lost {
		e.event = new(decode.Event)
	}

	e.event.Position = event.Position
	e.event.Republished = event.Republished
	e.event.CommitTime = commitTime

	if !e.lost {
		e.message, e.poison = r.encoder.Encode(e.event)
	}

	return e
}

func (r *restorer) reportLost(ids []string) {
	const maxLoggedIDs = 100

	if len(ids) == 0 {
		return
	}

	r.status.countLost(len(ids))
	r.log.Error("events lost",
		"events", len(ids),
		"event_ids", ids[:min(len(ids), maxLoggedIDs)],
		"reason", "the stream has lost their messages, and their rows have been deleted",
		"hint", "keep delivered rows for at least 5 minutes, or set sync_interval: always in nats-server")
}
