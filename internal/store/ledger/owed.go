package ledger

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// OwedQueue has the events that the leader is to publish from the table.
//
// An event is published again in three steps, and only the leader reads its row:
//
//  1. A command writes a request: an owed receipt that names the event, but has no position.
//  2. The leader places the request between two commits, and stores that position.
//  3. The leader publishes the event there, as if the slot had sent it. The receipt for that replaces
//     the owed one.
//
// The receipts that a rollback turns into owed ones keep their positions, and begin at step 3.
type OwedQueue struct{ store }

// Reason is why an event is requested. It determines the Outbox-Republished header of the message.
type Reason string

// Each reason is named after the operation that requests the event.
const (
	ReasonBackfill Reason = wire.ReasonBackfill
	ReasonRecover  Reason = wire.ReasonRecover
	ReasonRepair   Reason = "repair"
	ReasonReplay   Reason = "replay"
	ReasonRetry    Reason = "retry"
)

// Request specifies when and why the leader publishes events.
type Request struct {
	Reason Reason

	// NotBefore makes the events follow every commit before this LSN. Zero means as soon as possible,
	// ahead of any backlog.
	NotBefore pglogrepl.LSN

	// AfterID is [Head.ID] from before the events were chosen. Those that later receipts show to have
	// been published in the meantime are not published again.
	AfterID int64

	// IsAfterCursor means that the audit has yet to check the rows.
	IsAfterCursor bool
}

const (
	oweSQL = `
		INSERT INTO {schema}.outbox_receipt (source, state, system_id, reason, not_before, after_id, dead_letters, event_ids)
		SELECT $1, 'owed', ` + systemIDSQL + `, $2, $3::text::pg_lsn, $4, $5, event_ids`

	forgetCursorSQL = `UPDATE {schema}.outbox_source SET audit_cursor = NULL WHERE source = $1 AND audit_cursor IS NOT NULL`
)

// Owe has the leader publish the rows of events in the given order, and returns their number. DB should
// be a transaction that is about to end.
func (q OwedQueue) Owe(ctx context.Context, request Request, ids IDs) (int64, error) {
	count, err := q.insertRequest(ctx, request, ids, nil)
	if err != nil || count == 0 {
		return count, err
	}

	return count, q.auditAgain(ctx, request)
}

// OweRetries is like [OwedQueue.Owe] for dead letters, whose copies serve if the rows are gone.
func (q OwedQueue) OweRetries(ctx context.Context, request Request, deadLetters []deadletter.Resolved) error {
	for chunk := range slices.Chunk(deadLetters, chunkSize) {
		ids := make([]string, len(chunk))
		numbers := make([]int64, len(chunk))

		for i, deadLetter := range chunk {
			ids[i] = deadLetter.EventID
			numbers[i] = deadLetter.Number
		}

		if _, err := q.insertRequest(ctx, request, Listed(ids), numbers); err != nil {
			return err
		}
	}

	return q.auditAgain(ctx, request)
}

func (q OwedQueue) insertRequest(ctx context.Context, r Request, ids IDs, deadLetters []int64) (int64, error) {
	return q.insertChunks(ctx, "record owed events", ids, oweSQL, q.source, r.Reason, r.NotBefore.String(), r.AfterID, deadLetters)
}

// auditAgain makes the audit confirm that undelivered events get their receipts. In a shared stream, a
// former leader's late message can raise the high-water mark past them.
func (q OwedQueue) auditAgain(ctx context.Context, request Request) error {
	if request.Reason == ReasonReplay || request.IsAfterCursor {
		return nil
	}

	return q.exec(ctx, "reset the audit", forgetCursorSQL, q.source)
}

// Debt counts the events that the leader has yet to publish from the table.
type Debt struct {
	// Requested events were chosen by a command.
	Requested int64

	// Restored events were acknowledged, but the stream has lost them.
	Restored int64
}

const debtSQL = `
	SELECT coalesce(sum(events) FILTER (WHERE number IS NULL), 0),
	       coalesce(sum(events) FILTER (WHERE number IS NOT NULL), 0)
	       + (SELECT coalesce(sum(events), 0)
	          FROM {schema}.outbox_receipt
	          WHERE source = $1 AND state = 'stored' AND number > $2 AND number <= $3)
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND state = 'owed'`

// Events returns the total.
func (d Debt) Events() int64 {
	return d.Requested + d.Restored
}

// Debt counts the owed events, including those that c shows the stream to have lost.
func (q OwedQueue) Debt(ctx context.Context, c Continuity) (Debt, error) {
	var debt Debt

	err := q.db.QueryRow(ctx, q.sql(debtSQL), q.source, c.Valid.Number, c.Newest.Number).Scan(&debt.Requested, &debt.Restored)
	if err != nil {
		return Debt{}, fmt.Errorf("count owed events: %w", err)
	}

	return debt, nil
}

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

// unplaceSQL keeps the column positions where it has the reasons of single events: the copy that a replay
// has made must not return as a second original.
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
