package forwarder

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// resume loads the state that earlier sessions left in PostgreSQL. If the stream has been rolled
// back, it voids the receipts of the lost messages before their sequences can be reused.
func (p *publisher) resume(ctx context.Context, ledger ledger) error {
	ctx, cancel := context.WithTimeout(ctx, resumeTimeout)
	defer cancel()

	deadLetters, storedLSN, err := p.f.servers.loadDeadLetters(ctx, p.source(), p.server.ConfirmedLSN)
	if err != nil {
		return fmt.Errorf("read dead letters: %w", err)
	}
	if len(deadLetters) > 0 {
		p.deadLetters = deadLetters
		p.tracker.Hold(storedLSN)
	}

	newest, err := p.reconcileReceipts(ctx, ledger)
	if err != nil {
		return err
	}

	p.mark = newest.Mark
	p.end.idleAt = newest.IdleAt
	p.receipts = receipt.NewRecorder(newest, p.queue.confirm)

	p.lastVoid, err = ledger.LastVoid(ctx)

	return err
}

// reconcileReceipts makes the receipts agree with the stream, and returns the newest one.
func (p *publisher) reconcileReceipts(ctx context.Context, ledger ledger) (receipt.Receipt, error) {
	c, err := receipt.Compare(ctx, ledger, p.stream)
	if err != nil {
		return receipt.Receipt{}, err
	}

	if c.Valid.Mark.Sequence > 0 {
		if err := p.validateCluster(c.Valid.Mark.SystemID); err != nil {
			return receipt.Receipt{}, err
		}
	}

	if c.Outcome != receipt.RolledBack {
		return c.Newest, c.Err()
	}

	if err := ledger.Rewind(ctx, c, receipt.Void); err != nil {
		return receipt.Receipt{}, err
	}

	p.f.log.Warn("stream rolled back", "stream", p.f.cfg.Stream,
		"acknowledged_sequence", c.Newest.Mark.Sequence, "last_sequence", c.Stream.LastSequence,
		"effect", "the missing events are republished from the table before newer ones")

	return c.Rewound(receipt.Void), nil
}

// restoreRange is the part of the log that neither the stream nor the slot has. Both bounds are
// exclusive, and the zero value is empty.
type restoreRange struct {
	after, before decode.Position
}

func (r restoreRange) isEmpty() bool {
	return r.after.Compare(r.before) >= 0
}

func (r restoreRange) contains(position decode.Position) bool {
	return position.Compare(r.after) > 0 && position.Compare(r.before) < 0
}

// planRestore returns what has to be read from the table before the slot, and makes the publisher
// expect it. The high-water mark must be up to date.
func (p *publisher) planRestore() restoreRange {
	missing := restoreRange{after: p.markPosition(), before: p.nextPosition}
	if missing.isEmpty() || p.lastVoid.Compare(missing.after) <= 0 {
		return restoreRange{}
	}

	p.nextPosition = missing.after
	p.nextPosition.Ordinal++

	return missing
}

// finishRestore passes void receipts that remain once the slot has caught up. They can only name
// transactions that PostgreSQL itself has lost in a failover.
func (p *publisher) finishRestore() {
	caughtUp := p.tracker.ConfirmableLSN() > p.server.WALEndLSN

	if caughtUp && p.lastVoid.Compare(p.markPosition()) > 0 {
		p.raiseMarkToEvent(p.server.SystemID, receipt.Event{Position: p.lastVoid})
		p.receipts.Add(p.mark)
	}
}

// restore queues the events of void receipts with their original positions, as if the slot had
// sent them. The order matters beyond the guarantee itself: consumers on nats-server 2.12 skip
// sequences that they have already seen, so each sequence must get the same event again.
func (r *reader) restore(ctx context.Context, ledger ledger, missing restoreRange) error {
	for !missing.isEmpty() {
		receipts, err := ledger.VoidAfter(ctx, missing.after)
		if err != nil || len(receipts) == 0 {
			return err
		}

		if err := r.restoreEvents(ctx, eventsInRange(receipts, missing), receipts[0].StoredAt); err != nil {
			return err
		}

		missing.after = receipts[len(receipts)-1].Mark.Position
	}

	return nil
}

// eventsInRange returns the distinct events of the receipts within a range, ordered by position.
func eventsInRange(receipts []receipt.Receipt, missing restoreRange) []receipt.Event {
	var events []receipt.Event
	for _, r := range receipts {
		// A receipt may end at an event that it does not name. The restore has to pass that too.
		end := receipt.Event{Position: r.Mark.Position}

		events = append(events, r.Events...)
		events = append(events, end)
	}

	events = slices.DeleteFunc(events, func(e receipt.Event) bool { return !missing.contains(e.Position) })
	slices.SortStableFunc(events, func(a, b receipt.Event) int { return a.Position.Compare(b.Position) })

	return slices.CompactFunc(events, func(a, b receipt.Event) bool { return a.Position == b.Position })
}

// restoreEvents queues the rows of events. The time of their receipt stands in for the commit time.
func (r *reader) restoreEvents(ctx context.Context, events []receipt.Event, storedAt time.Time) error {
	ids := make([]string, len(events))
	for i, event := range events {
		ids[i] = event.ID
	}

	var lostIDs []string
	defer func() { r.reportLost(lostIDs) }()

	return r.f.servers.readRows(ctx, ids, func(i int, row *decode.Event) error {
		e := &entry{id: ids[i], event: row, lost: row == nil}
		if e.lost {
			e.event = new(decode.Event)
		}

		e.event.Position = events[i].Position
		e.event.Republished = events[i].Republished
		e.event.CommitTime = storedAt

		if !e.lost {
			e.message, e.poison = r.encoder.Encode(e.event)
		} else if ids[i] != "" {
			lostIDs = append(lostIDs, ids[i])
		}

		r.queue.put(ctx, change{entry: e})

		return ctx.Err()
	})
}

func (r *reader) reportLost(ids []string) {
	const maxLoggedIDs = 100

	if len(ids) == 0 {
		return
	}

	r.f.status.update(func(s *Status) { s.Lost += len(ids) })
	r.f.log.Error("events lost", "events", len(ids), "event_ids", ids[:min(len(ids), maxLoggedIDs)],
		"reason", "the stream has lost their messages, and their rows have been deleted",
		"hint", "keep delivered rows for at least 5 minutes, or set sync_interval: always in nats-server")
}
