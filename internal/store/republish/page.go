package republish

import (
	"context"
	"slices"
	"time"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/decode"
)

// Entry is a scheduled request or a refill.
type Entry struct {
	// Events are in the order of their positions.
	Events []checkpoint.Event

	// Last is where the entry ends. That is the position of its last event, except in a refill whose
	// receipt had also passed events without publishing them.
	Last decode.Position

	Origin
}

// Origin says how an event has come into the queue.
type Origin struct {
	// QueuedAt is when the request or the original receipt was written.
	QueuedAt time.Time

	// IsRefill means that the stream has had the message, as opposed to a command having requested it.
	IsRefill bool

	// IsPruned means that a recreated stream is being filled again, and that prune may have deleted the row.
	IsPruned bool
}

// EntryReader is implemented by ledger.Queue, and by the forwarder's simulator.
type EntryReader interface {
	EntriesAfter(ctx context.Context, after decode.Position) ([]Entry, error)
}

// Event is a queued event, or a noop.
type Event struct {
	checkpoint.Event
	Origin
}

// IsNoop reports whether there is no event, only a position.
//
// Say that a refill lists the event at 100, but ends at 200. The entry stays in the queue until a receipt
// has its mark at 200, so a noop at that position makes the leader write such a receipt.
func (e Event) IsNoop() bool {
	return e.ID == "" && e.DeadLetter == 0
}

// Page is a part of the queue, with about 10,000 events at most.
type Page struct {
	// Events are in order, and have distinct positions. The slice is empty at the end of the queue.
	Events []Event

	// End is the position after which the next page begins.
	End decode.Position
}

// ReadPage returns the next events after a position.
func ReadPage(ctx context.Context, queue EntryReader, after decode.Position) (Page, error) {
	entries, err := queue.EntriesAfter(ctx, after)
	if err != nil || len(entries) == 0 {
		return Page{}, err
	}

	var events []Event

	for _, entry := range entries {
		for _, event := range entry.Events {
			events = append(events, Event{Event: event, Origin: entry.Origin})
		}
	}

	for _, entry := range entries {
		events = append(events, Event{Event: checkpoint.Event{Position: entry.Last}, Origin: Origin{QueuedAt: entry.QueuedAt}})
	}

	// An earlier session may have published the beginning of the first entry.
	events = slices.DeleteFunc(events, func(e Event) bool { return e.Position.Compare(after) <= 0 })

	// Refills overlap if the stream loses messages twice. The sort is stable, so an event wins over a noop.
	slices.SortStableFunc(events, func(a, b Event) int { return a.Position.Compare(b.Position) })
	events = slices.CompactFunc(events, func(a, b Event) bool { return a.Position == b.Position })

	return Page{Events: events, End: entries[len(entries)-1].Last}, nil
}

// Visit calls visit with each event after a position, in order.
func Visit(ctx context.Context, queue EntryReader, after decode.Position, visit func(Event)) error {
	for {
		page, err := ReadPage(ctx, queue, after)
		if err != nil || len(page.Events) == 0 {
			return err
		}

		for _, event := range page.Events {
			visit(event)
		}

		after = page.End
	}
}
