package ledger

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

// QueuedAfter returns the next page of queued events.
//
// The events are grouped in receipts of two kinds. A numbered receipt once recorded a delivery that
// the stream has lost since, and its events keep their original positions. A request comes from a
// command such as replay, and is not returned until [Queue.Schedule] has given it positions.
//
// The page has the receipts that end after the given position, in order, up to about 10,000 events.
// Only Number, Events, Mark.Position, Pruned and StoredAt are set. Receipts overlap if the stream was
// rolled back while events were queued.
func (q Queue) QueuedAfter(ctx context.Context, after decode.Position) ([]Receipt, error) {
	rows, err := collect[queuedRow](ctx, q.store, queuedAfterSQL, q.source, appendPosition(nil, after))
	if err != nil {
		return nil, err
	}

	receipts := make([]Receipt, len(rows))

	for i, row := range rows {
		events, err := row.events()
		if err != nil {
			return nil, err
		}

		receipts[i] = Receipt{
			Number:   row.Number,
			Events:   events,
			Mark:     Mark{Position: parsePosition(row.LastPosition)},
			Pruned:   row.Pruned,
			StoredAt: row.StoredAt,
		}
	}

	return receipts, nil
}

// queuedAfterSQL returns one page of the queued receipts of source $1 after position $2. A page is limited
// in both rows and events. It never separates receipts that end at the same position, because the next
// page starts after that position.
const queuedAfterSQL = `
	WITH next AS (
		SELECT number, event_ids, positions, reason, dead_letters, last_position, pruned, stored_at,
		       sum(events) OVER (ORDER BY last_position RANGE UNBOUNDED PRECEDING EXCLUDE GROUP) AS preceding_events
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND state = 'queued' AND last_position > $2
		ORDER BY last_position
		FETCH FIRST 500 ROWS WITH TIES
	)
	SELECT coalesce(number, 0), event_ids, positions, reason, dead_letters, last_position, pruned, stored_at
	FROM next
	WHERE coalesce(preceding_events, 0) < 10000
	ORDER BY last_position`

// queuedRow is a row of queuedAfterSQL. Number is zero for a request.
type queuedRow struct {
	Number       int64
	EventIDs     []string
	Positions    []byte
	Reason       Reason
	DeadLetters  []int64
	LastPosition []byte
	Pruned       bool
	StoredAt     time.Time
}

// events returns the events with their positions. A numbered receipt stores the position of each
// event, whereas a request stores only the last position.
func (row queuedRow) events() ([]Event, error) {
	if row.Number > 0 {
		return unpackEvents(row.EventIDs, row.Positions)
	}

	events, err := requestedEvents(row.EventIDs, row.Positions, row.Reason, row.DeadLetters)
	if err != nil {
		return nil, err
	}

	// The events of a request have consecutive ordinals.
	position := parsePosition(row.LastPosition)
	position.Ordinal -= uint64(len(events) - 1)

	for i := range events {
		events[i].Position = position
		position.Ordinal++
	}

	return events, nil
}

// requestedEvents decodes the events of a request. The caller must assign their Position.
//
// Usually, all events have the reason of the request, and the column positions is empty. Otherwise
// that column has a reason and a dead letter for each event (see packEvents), which take precedence.
func requestedEvents(ids []string, positions []byte, reason Reason, deadLetters []int64) ([]Event, error) {
	if len(positions) > 0 {
		events, err := unpackEvents(ids, positions)

		for i := range events {
			events[i].Republished = cmp.Or(events[i].Republished, string(reason))
		}

		return events, err
	}

	events := make([]Event, len(ids))

	for i, id := range ids {
		events[i] = Event{ID: id, Republished: string(reason)}
		if i < len(deadLetters) {
			events[i].DeadLetter = deadLetters[i]
		}
	}

	return events, nil
}

const lastQueuedSQL = `
	SELECT (SELECT last_position
	        FROM {schema}.outbox_receipt
	        WHERE source = $1 AND state = 'queued'
	        ORDER BY last_position DESC
	        LIMIT 1),
	       EXISTS (SELECT FROM {schema}.outbox_receipt
	               WHERE source = $1 AND state = 'queued' AND system_id <> ` + systemIDSQL + `)`

// LastQueued returns the highest position at which an event is queued, or the zero position.
//
// After a move to another PostgreSQL cluster, it also writes. Positions from the former cluster
// cannot be compared with current ones, so if it finds any, it calls [Queue.Unschedule] and returns
// zero. All events lose their positions then, or newer events would overtake the older ones.
func (q Queue) LastQueued(ctx context.Context) (decode.Position, error) {
	var (
		position   []byte
		hasForeign bool
	)

	if err := q.db.QueryRow(ctx, q.sql(lastQueuedSQL), q.source).Scan(&position, &hasForeign); err != nil {
		return decode.Position{}, fmt.Errorf("read queued events: %w", err)
	}

	if hasForeign {
		return decode.Position{}, q.Unschedule(ctx)
	}

	return parsePosition(position), nil
}
