package forwarder

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// queueRows reads the rows of owed events from the outbox table, and queues them for the publisher.
// An event is owed if the stream has lost its message, or if a command such as replay has requested
// it. The ledger in PostgreSQL has only its ID, so its content has to come from the table.
//
// It handles as many of the events as one query returns, and returns their number. The query ends
// before any is queued, so backpressure holds neither a snapshot nor a lock on the table.
func (r *restorer) queueRows(ctx context.Context, events []owedEvent) (int, error) {
	rows, err := r.readRows(ctx, events)
	if err != nil {
		return 0, err
	}

	r.adaptRowsPerRead(len(events), len(rows))

	events = events[:len(rows)]

	if err := r.recordLost(ctx, events, rows); err != nil {
		return 0, err
	}

	for i, row := range rows {
		r.queue.put(ctx, change{entry: r.newEntry(events[i], row)})

		if err := ctx.Err(); err != nil {
			return 0, err
		}
	}

	return len(rows), nil
}

const (
	// The number of rows that the restorer reads at a time adapts to their size.
	initialRowsPerRead = 16
	maxRowsPerRead     = 2000
)

// adaptRowsPerRead asks for fewer rows after a read that their size has cut short, and for twice as many
// after a full one.
func (r *restorer) adaptRowsPerRead(requested, returned int) {
	switch {
	case returned < requested:
		r.rowsPerRead = returned
	case returned == r.rowsPerRead:
		r.rowsPerRead = min(2*r.rowsPerRead, maxRowsPerRead)
	}
}

// readRows returns the rows of the first events, with nil for each that is gone. It returns fewer rows
// than there are events if they are large.
func (r *restorer) readRows(ctx context.Context, events []owedEvent) ([]*decode.Event, error) {
	ids := make([]string, len(events))
	for i, event := range events {
		ids[i] = event.ID
	}

	rows, err := r.table.readRows(ctx, ids)
	if err != nil {
		return nil, err
	}

	return r.substituteCopies(ctx, events, rows)
}

// substituteCopies lets a dead letter be retried from its own copy of the event, if the row or its payload
// is gone. The row is preferred, because an operator may have corrected it. Like readRows, it may
// return only the first rows.
func (r *restorer) substituteCopies(ctx context.Context, events []owedEvent, rows []*decode.Event) ([]*decode.Event, error) {
	var (
		indexes []int
		numbers []int64
	)

	for i, row := range rows {
		if events[i].DeadLetter != 0 && !hasPayload(row) {
			indexes = append(indexes, i)
			numbers = append(numbers, events[i].DeadLetter)
		}
	}

	if len(numbers) == 0 {
		return rows, nil
	}

	copies, err := r.deadLetters.readCopies(ctx, numbers)
	if err != nil {
		return nil, err
	}

	for n, copied := range copies {
		if i := indexes[n]; rows[i] == nil || hasPayload(copied) {
			rows[i] = copied
		}
	}

	// Large copies have cut the read short, so stop before the first event whose copy is missing.
	if len(copies) < len(indexes) {
		return rows[:indexes[len(copies)]], nil
	}

	return rows, nil
}

func hasPayload(row *decode.Event) bool {
	return row != nil && row.Value(decode.FieldPayload) != nil
}

// recordLost reports the events that can no longer be published because their rows are gone. It
// stores them as an incident, which an operator has to acknowledge. rows[i] belongs to events[i].
func (r *restorer) recordLost(ctx context.Context, events []owedEvent, rows []*decode.Event) error {
	const maxLoggedIDs = 100

	var (
		lost       []ledger.Event
		lostIDs    []string
		unreplayed int
	)

	for i, event := range events {
		if rows[i] != nil || !r.needsRow(event) {
			continue
		}

		// A replay only repeats an event, so nothing is lost if it cannot.
		if ledger.Reason(event.Republished) == ledger.ReasonReplay {
			unreplayed++
			continue
		}

		lost = append(lost, event.Event)
		lostIDs = append(lostIDs, event.ID)
	}

	if unreplayed > 0 {
		r.log.Warn("events not replayed", "events", unreplayed, "reason", "their rows have been deleted")
	}

	if len(lost) == 0 {
		return nil
	}

	if err := r.ledger.RecordIncident(ctx, ledger.Lost, lost); err != nil {
		return err
	}

	r.counter.countLost(len(lost))
	r.log.Error("events lost",
		"code", fault.CodeIncident,
		"events", len(lost),
		"event_ids", lostIDs[:min(len(lostIDs), maxLoggedIDs)],
		"reason", "the stream does not have their messages, and their rows have been deleted",
		"hint", r.hints.command("status"))

	return nil
}

// needsRow reports whether the absence of an event's row has to be reported.
func (r *restorer) needsRow(event owedEvent) bool {
	// The stream was already past such an event when the session began, so an earlier leader has dealt
	// with it. It is queued again only so that its delivery can be recorded; see [inference].
	isBeforeMark := event.Position.Compare(r.markAtStart) <= 0

	return !event.isStandIn() && !event.isPruned && !isBeforeMark
}

// newEntry combines an owed event with its row, which is nil if it has been deleted.
func (r *restorer) newEntry(event owedEvent, row *decode.Event) *entry {
	e := &entry{
		id:            event.ID,
		event:         row,
		deadLetter:    event.DeadLetter,
		owed:          true,
		readAt:        time.Now(),
		isLastOwed:    event.Position == r.lastOwed,
		restored:      event.isRestored,
		isPlaceholder: row == nil,
	}

	// An event without a row is queued nevertheless, because it stays owed until the publisher has
	// passed it.
	if e.isPlaceholder {
		e.event = new(decode.Event)
	}

	e.event.Position = event.Position
	e.event.Republished = event.Republished
	e.event.CommitTime = event.storedAt

	if !e.isPlaceholder {
		e.message, e.poison = r.encoder.Encode(e.event)
	}

	return e
}
