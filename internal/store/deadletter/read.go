package deadletter

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Record is a stored dead letter.
type Record struct {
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

	// Fix is what has to be done before a retry can succeed.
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

// CountSQL counts the open dead letters of source $1 in the state schema, for which {schema} stands. The ledger
// makes it part of its summary.
const CountSQL = `
	SELECT count(*)
	FROM {schema}.outbox_dead_letter
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text`

// Count returns the number of open dead letters.
func Count(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (int64, error) {
	query := strings.Replace(CountSQL, "{schema}", pg.QuoteIdentifier(outbox.StateSchema), 1)

	var count int64
	if err := conn.QueryRow(ctx, query, outbox.Source).Scan(&count); err != nil {
		return 0, fmt.Errorf("count dead letters: %w", err)
	}

	return count, nil
}

// OpenEventIDsSQL is like [CountSQL], but selects the event IDs.
const OpenEventIDsSQL = `
	SELECT event_id
	FROM {schema}.outbox_dead_letter
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text AND event_id IS NOT NULL`

// recordColumnsSQL takes the names of the columns of the event type ($2), the aggregate type ($3) and
// the aggregate ID ($4). It truncates their values, because a huge one may be the very reason for
// the dead letter.
const recordColumnsSQL = `
	id, event_id, subject, position, reason_code, reason, dead_at,
	left(event->>$2::text, 256) AS event_type,
	left(event->>$3::text, 256) AS aggregate_type,
	left(event->>$4::text, 256) AS aggregate_id`

// queryRecords runs a statement that selects recordColumnsSQL. It passes the source as $1 and those
// column names as $2 to $4, so args start at $5.
func queryRecords(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, statement string, args ...any) ([]Record, error) {
	shared := []any{
		outbox.Source,
		outbox.Columns.Column(decode.FieldEventType),
		outbox.Columns.Column(decode.FieldAggregateType),
		outbox.Columns.Column(decode.FieldAggregateID),
	}

	rows, _ := conn.Query(ctx, withTable(statement, outbox), append(shared, args...)...) // CollectRows returns the error.

	records, err := pgx.CollectRows(rows, pgx.RowToStructByNameLax[Record])
	if err != nil {
		return nil, fmt.Errorf("read dead letters: %w", err)
	}

	for i := range records {
		records[i].Fix = fixFor(records[i].ReasonCode, outbox)
	}

	return records, nil
}

func fixFor(reasonCode string, outbox definition.Outbox) string {
	switch reasonCode {
	case sink.PoisonTooLarge:
		return "raise the server's max_payload or the stream's max_msg_size"
	case sink.PoisonSubjectNotInStream:
		return "add the subject to the stream"
	case sink.PoisonHeadersInvalid:
		// A producer that writes something else into that column does so in every row.
		columns := outbox.Columns
		_ = columns.Set(decode.FieldHeaders.String(), "") // That field is optional.

		return "correct the event's row, or publish all events without that column: " +
			outbox.FixCommand(definition.SettingColumns, definition.FormatMapping(columns))
	case sink.PoisonRejected:
		return "change the setting of the stream or the server that the reason names"
	default:
		return "correct the event's row in the outbox table"
	}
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

// RetryCommand returns the command that retries the dead letter.
func (r Record) RetryCommand(outbox definition.Outbox) string {
	return outbox.Command(fmt.Sprintf("dead-letter retry --number %d", r.ID))
}

const listSQL = `
	SELECT ` + recordColumnsSQL + `
	FROM {dead_letters}
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text
	ORDER BY id
	LIMIT nullif($5::int, 0)`

// List returns the open dead letters, oldest first. A limit of zero returns all of them.
func List(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, limit int) ([]Record, error) {
	return queryRecords(ctx, conn, outbox, listSQL, limit)
}

const (
	ofEventsSQL = `
		SELECT ` + recordColumnsSQL + `
		FROM {dead_letters}
		WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text AND event_id = ANY ($5::text[])
		ORDER BY id`

	ofAggregateSQL = `
		SELECT ` + recordColumnsSQL + `
		FROM {dead_letters}
		WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text
		  AND event->>$3::text = $5::text AND event->>$4::text = $6::text
		ORDER BY id`
)

// OfEvents returns the open dead letters of some events, oldest first.
func OfEvents(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, eventIDs []string) ([]Record, error) {
	return queryRecords(ctx, conn, outbox, ofEventsSQL, eventIDs)
}

// OfAggregate returns the open dead letters of an aggregate, oldest first.
func OfAggregate(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, aggregateType, aggregateID string) ([]Record, error) {
	return queryRecords(ctx, conn, outbox, ofAggregateSQL, aggregateType, aggregateID)
}

const getSQL = `
	SELECT ` + recordColumnsSQL + `, attempts, resolved_at, resolution, event, event->>$5::text AS payload
	FROM {dead_letters}
	WHERE split_part(source, '/', 2) = $1::text AND (id = ANY ($6::bigint[]) OR event_id = ANY ($7::text[]))
	ORDER BY id DESC
	LIMIT 1`

// Get returns the newest dead letter that the selection names, whether open or resolved.
func Get(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, selection Selection) (Record, error) {
	records, err := queryRecords(ctx, conn, outbox, getSQL,
		outbox.Columns.Column(decode.FieldPayload), selection.Numbers, selection.EventIDs)
	if err != nil {
		return Record{}, err
	}

	if len(records) == 0 {
		return Record{}, fault.NewOperator(fault.CodeDeadLetterMissing, "there is no such dead letter", outbox.Command("dead-letter list"), nil)
	}

	record := records[0]
	for _, value := range record.Event {
		if value == nil {
			record.PayloadTable = outbox.Table.String()
		}
	}

	return record, nil
}
