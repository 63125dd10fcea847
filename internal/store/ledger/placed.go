package ledger

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

// This file is step 3 of [OwedQueue]: the leader reads the owed receipts in the order of their
// positions, and merges their events into those of the slot. A request that is not placed yet has an
// empty last_position, which sorts before every position, so it is not read.

const lastOwedSQL = `
	SELECT (SELECT last_position
	        FROM {schema}.outbox_receipt
	        WHERE source = $1 AND state = 'owed'
	        ORDER BY last_position DESC
	        LIMIT 1),
	       EXISTS (SELECT FROM {schema}.outbox_receipt
	               WHERE source = $1 AND state = 'owed' AND system_id <> ` + systemIDSQL + `)`

// LastOwed returns the highest position at which an event is owed, or the zero position.
//
// The positions of a former cluster mean nothing here. If such a receipt is owed, LastOwed calls
// [OwedQueue.Unplace]: the newer events would otherwise keep their positions, and overtake the older ones.
func (q OwedQueue) LastOwed(ctx context.Context) (decode.Position, error) {
	var (
		position   []byte
		hasForeign bool
	)

	if err := q.db.QueryRow(ctx, q.sql(lastOwedSQL), q.source).Scan(&position, &hasForeign); err != nil {
		return decode.Position{}, fmt.Errorf("read owed receipts: %w", err)
	}

	if hasForeign {
		return decode.Position{}, q.Unplace(ctx)
	}

	return parsePosition(position), nil
}

// unplaceSQL selects the owed receipts that are placed, or that stem from another cluster.
//
//	number, last_position  are cleared, as in a new request
//	positions              stays if it has the reasons of single events: the copy that a replay
//	                       has made must not return as a second original
//	after_id               becomes the own ID of a leader's receipt, so only later ones can serve it
//	reason                 becomes recover if there is none, as after a rollback
const unplaceSQL = `
	UPDATE {schema}.outbox_receipt
	SET number = NULL, last_position = '', not_before = '0/0', system_id = ` + systemIDSQL + `,
	    positions = CASE WHEN has_copies THEN positions ELSE '' END,
	    after_id = CASE WHEN number IS NULL THEN after_id ELSE id END,
	    reason = coalesce(nullif(reason, ''), 'recover')
	WHERE source = $1 AND state = 'owed' AND (last_position <> '' OR system_id <> ` + systemIDSQL + `)`

// Unplace turns all owed receipts into requests, which the leader places in the order of the receipts, as
// soon as possible. That is for positions that do not belong to this server's WAL. No leader may be
// publishing owed events.
func (q OwedQueue) Unplace(ctx context.Context) error {
	return q.exec(ctx, "turn owed receipts into requests", unplaceSQL, q.source)
}

// owedAfterSQL returns one page of the owed receipts of source $1 after position $2. A page is limited
// in both rows and events. It never separates receipts that end at the same position, because the next
// page starts after that position.
const owedAfterSQL = `
	WITH next AS (
		SELECT number, event_ids, positions, reason, dead_letters, last_position, pruned, stored_at,
		       sum(events) OVER (ORDER BY last_position RANGE UNBOUNDED PRECEDING EXCLUDE GROUP) AS preceding_events
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND state = 'owed' AND last_position > $2
		ORDER BY last_position
		FETCH FIRST 500 ROWS WITH TIES
	)
	SELECT coalesce(number, 0), event_ids, positions, reason, dead_letters, last_position, pruned, stored_at
	FROM next
	WHERE coalesce(preceding_events, 0) < 10000
	ORDER BY last_position`

type owedRow struct {
	Number       int64
	EventIDs     []string
	Positions    []byte
	Reason       Reason
	DeadLetters  []int64
	LastPosition []byte
	Pruned       bool
	StoredAt     time.Time
}

// OwedAfter returns the next owed receipts that end after a position, in order, up to about 10,000
// events. Only Number, Events, Mark.Position, Pruned and StoredAt are set. Receipts overlap if the
// stream was rolled back while events were owed.
func (q OwedQueue) OwedAfter(ctx context.Context, after decode.Position) ([]Receipt, error) {
	rows, err := collect[owedRow](ctx, q.store, owedAfterSQL, q.source, appendPosition(nil, after))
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

// events returns the events with their positions. A receipt that a rollback has made owed has a number, and
// stores the position of each event. A request stores only that of its last one.
func (row owedRow) events() ([]Event, error) {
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

// requestedEvents returns the events of a request, whose positions are meaningless. If the column
// positions is set, the reasons and dead letters in it take precedence over those of the request.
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
