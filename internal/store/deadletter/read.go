package deadletter

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Record is a row of the table of dead letters. It is either a dead letter, an event that cannot be
// published as it is, or a held event, which waits behind a dead letter of the same aggregate so as
// not to overtake it. A row is open until it is resolved, as by a retry or a discard. The column turn
// orders the rows of an aggregate.
type Record struct {
	// ID is the number of the dead letter, which is the column turn. It stays the same if a retry fails.
	ID         int64     `json:"id"`
	EventID    *string   `json:"event_id"`
	Subject    *string   `json:"subject"`
	Position   string    `json:"position"`
	ReasonCode string    `json:"reason_code"`
	Reason     string    `json:"reason"`
	DeadAt     time.Time `json:"dead_at"`

	// These are nil if the event has no such value.
	EventType     *string `json:"event_type"`
	AggregateType *string `json:"aggregate_type"`
	AggregateID   *string `json:"aggregate_id"`

	// IsQueued means that the event is retried automatically once no earlier dead letter blocks it.
	IsQueued bool `json:"queued"`

	// Held counts the held events between an open dead letter and the next one of its aggregate.
	Held int64 `json:"held"`

	// Fix is what has to be done before a retry can succeed. Package rules supplies it.
	Fix string `json:"fix" db:"-"`

	// List does not set the remaining fields.
	Attempts   int        `json:"attempts,omitempty"`
	ResolvedAt *time.Time `json:"resolved_at,omitempty"`
	Resolution *string    `json:"resolution,omitempty"`
	Payload    *string    `json:"payload,omitempty"`

	// Event contains the copied values by column name. A nil value was too large to copy.
	Event map[string]*string `json:"event,omitempty"`

	// PayloadTable names the outbox table if the event was too large to copy.
	PayloadTable string `json:"payload_table,omitempty"`
}

// Counts are the numbers of open rows.
type Counts struct {
	DeadLetters int64 `json:"dead_letters"`
	HeldEvents  int64 `json:"held_events"`
}

// CountSQL selects the [Counts] of the outbox with the source name $1. The column source has the form
// "<system identifier>/<name>", and {schema} stands for the table's schema. The statement is exported
// so that package ledger can embed it in its own.
const CountSQL = `
	SELECT count(*) FILTER (WHERE reason_code <> 'held'), count(*) FILTER (WHERE reason_code = 'held')
	FROM {schema}.outbox_dead_letter
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text`

// Count counts the open dead letters and the held events.
func Count(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (Counts, error) {
	query := strings.Replace(CountSQL, "{schema}", pg.QuoteIdentifier(outbox.StateSchema), 1)

	var counts Counts
	if err := conn.QueryRow(ctx, query, outbox.Source).Scan(&counts.DeadLetters, &counts.HeldEvents); err != nil {
		return Counts{}, fmt.Errorf("count dead letters: %w", err)
	}

	return counts, nil
}

// OpenEventIDsSQL is like [CountSQL], but selects the event IDs.
const OpenEventIDsSQL = `
	SELECT event_id
	FROM {schema}.outbox_dead_letter
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text AND event_id IS NOT NULL`

// recordColumnsSQL describes the row d. It truncates the event's attributes, because a huge one may be the very
// reason for the dead letter.
const recordColumnsSQL = `
	turn AS id, event_id, subject, position, reason_code, reason, dead_at, is_queued,
	left(event->>@event_type_column::text, 256) AS event_type,
	left(event->>@aggregate_type_column::text, 256) AS aggregate_type,
	left(event->>@aggregate_id_column::text, 256) AS aggregate_id,
	CASE WHEN resolved_at IS NULL AND reason_code <> 'held' THEN (` + countHeldSQL + `) ELSE 0 END AS held`

// countHeldSQL counts the open rows of the aggregate of d that follow it, up to the next dead letter.
const countHeldSQL = `
	SELECT count(*)
	FROM {dead_letters}
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = @source::text AND aggregate_key = d.aggregate_key
	  AND turn > d.turn
	  AND turn < coalesce((
		SELECT turn
		FROM {dead_letters}
		WHERE resolved_at IS NULL AND split_part(source, '/', 2) = @source::text AND aggregate_key = d.aggregate_key
		  AND turn > d.turn AND reason_code <> 'held'
		ORDER BY turn
		LIMIT 1), 9223372036854775807)`

// queryRecords runs a statement that selects recordColumnsSQL, whose arguments it adds to args.
func queryRecords(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, statement string, args pgx.NamedArgs) ([]Record, error) {
	args["source"] = outbox.Source
	args["event_type_column"] = outbox.Columns.Column(decode.FieldEventType)
	args["aggregate_type_column"] = outbox.Columns.Column(decode.FieldAggregateType)
	args["aggregate_id_column"] = outbox.Columns.Column(decode.FieldAggregateID)

	rows, _ := conn.Query(ctx, withTable(statement, outbox), args) // CollectRows returns the error.

	records, err := pgx.CollectRows(rows, pgx.RowToStructByNameLax[Record])
	if err != nil {
		return nil, fmt.Errorf("read dead letters: %w", err)
	}

	return records, nil
}

// Aggregate returns "TYPE/ID", as the flag --aggregate takes it, or "" if the event has no aggregate.
func (r Record) Aggregate() string {
	switch {
	case r.AggregateID == nil:
		return ""
	case r.AggregateType == nil:
		return *r.AggregateID
	default:
		return *r.AggregateType + "/" + *r.AggregateID
	}
}

// IsHeld reports whether the event only waits for an earlier dead letter.
func (r Record) IsHeld() bool {
	return r.ReasonCode == ReasonHeld
}

const listSQL = `
	SELECT ` + recordColumnsSQL + `
	FROM {dead_letters} d
	WHERE id = ANY (ARRAY(
		SELECT id FROM {dead_letters} WHERE id IN (` + selectedSQL + `) ORDER BY turn LIMIT nullif(@limit::int, 0)))
	ORDER BY turn`

// List returns the open rows of a selection, oldest first. A limit of zero returns all of them.
func List(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, selection Selection, limit int) ([]Record, error) {
	args := selection.args(outbox)
	args["limit"] = limit

	return queryRecords(ctx, conn, outbox, listSQL, args)
}

const ofAggregateSQL = `
	SELECT ` + recordColumnsSQL + `
	FROM {dead_letters} d
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = @source::text AND aggregate_key = ANY (@keys::bigint[])
	ORDER BY turn`

// OfAggregate returns the open dead letters and the held events of an aggregate, oldest first.
func OfAggregate(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, aggregateType, aggregateID string) ([]Record, error) {
	selection := Selection{AggregateType: aggregateType, AggregateID: aggregateID}

	return queryRecords(ctx, conn, outbox, ofAggregateSQL, selection.args(outbox))
}

const getSQL = `
	SELECT ` + recordColumnsSQL + `, attempts, resolved_at, resolution, event, event->>@payload_column::text AS payload
	FROM {dead_letters} d
	WHERE split_part(source, '/', 2) = @source::text AND (turn = ANY (@numbers::bigint[]) OR event_id = ANY (@event_ids::text[]))
	ORDER BY d.id DESC
	LIMIT 1`

// Get returns the newest row that the selection names by number or event ID, whether open or resolved.
func Get(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, selection Selection) (Record, error) {
	args := selection.args(outbox)
	args["payload_column"] = outbox.Columns.Column(decode.FieldPayload)

	records, err := queryRecords(ctx, conn, outbox, getSQL, args)
	if err != nil {
		return Record{}, err
	}

	if len(records) == 0 {
		return Record{}, notFoundError(outbox, "there is no such dead letter")
	}

	record := records[0]
	for _, value := range record.Event {
		if value == nil {
			record.PayloadTable = outbox.Table.String()
		}
	}

	return record, nil
}
