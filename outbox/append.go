package outbox

import (
	"cmp"
	"context"
	"database/sql"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel/trace"
)

// Append inserts events into public.outbox, in order and with a single statement, and returns their
// IDs. They are published after the caller commits tx. Without events, Append does nothing.
//
// If an event is invalid, the error wraps [ErrInvalidEvent], nothing is inserted, and tx remains
// usable. Any other error wraps that of the driver, such as SQLSTATE 23505 for a duplicate event, and
// the caller must roll back. The message names the offending event whenever it can be determined.
func Append(ctx context.Context, tx pgx.Tx, events ...Event) ([]string, error) {
	return Table{}.Append(ctx, tx, events...)
}

// AppendSQL is like [Append], but for database/sql. It supports the pgx and lib/pq drivers.
func AppendSQL(ctx context.Context, tx SQLTx, events ...Event) ([]string, error) {
	return Table{}.AppendSQL(ctx, tx, events...)
}

// SQLTx is a transaction of database/sql. It is implemented by *sql.Tx, and by the wrappers of libraries such as sqlx
// and GORM. Commit and Rollback are never called. They only rule out a *sql.DB, with which the events would be
// committed without the application's own changes.
type SQLTx interface {
	ExecContext(ctx context.Context, query string, args ...any) (sql.Result, error)
	Commit() error
	Rollback() error
}

// Table identifies an outbox table. Its names are case-sensitive and must not be quoted.
type Table struct {
	// Schema defaults to "public". The search_path is not consulted.
	Schema string

	// Name defaults to "outbox".
	Name string
}

// Append is like the function [Append], but inserts into t.
func (t Table) Append(ctx context.Context, tx pgx.Tx, events ...Event) ([]string, error) {
	return t.insert(ctx, events, func(statement, rows string) error {
		_, err := tx.Exec(ctx, statement, rows)
		return err
	})
}

// AppendSQL is like the function [AppendSQL], but inserts into t.
func (t Table) AppendSQL(ctx context.Context, tx SQLTx, events ...Event) ([]string, error) {
	return t.insert(ctx, events, func(statement, rows string) error {
		_, err := tx.ExecContext(ctx, statement, rows)
		return err
	})
}

// insertEventsSQL takes all rows as one JSON array, so that a single prepared statement serves any
// number of events with any driver. The table's name is substituted.
const insertEventsSQL = `
INSERT INTO %[1]s (
    event_id, aggregate_type, aggregate_id, aggregate_version,
    event_type, event_version, topic, payload,
    headers, traceparent, occurred_at)
SELECT
    event_id, aggregate_type, aggregate_id, aggregate_version,
    event_type, coalesce(event_version, 1), topic, payload,
    headers, traceparent, coalesce(occurred_at, now())
FROM jsonb_populate_recordset(NULL::%[1]s, $1::text::jsonb) WITH ORDINALITY
ORDER BY ordinality`

func (t Table) insert(ctx context.Context, events []Event, exec func(statement, rows string) error) ([]string, error) {
	if len(events) == 0 {
		return nil, nil
	}

	rows, ids, err := encodeRows(ctx, events)
	if err != nil {
		return nil, err
	}

	table := pgx.Identifier{cmp.Or(t.Schema, "public"), cmp.Or(t.Name, "outbox")}
	statement := fmt.Sprintf(insertEventsSQL, table.Sanitize())
	if err := exec(statement, rows); err != nil {
		return nil, insertError(err, events, ids)
	}

	return ids, nil
}

// encodeRows fills in the defaults of events and encodes them as a JSON array. It also returns their IDs.
func encodeRows(ctx context.Context, events []Event) (string, []string, error) {
	span := trace.SpanContextFromContext(ctx)

	ids := make([]string, len(events))

	var rows strings.Builder
	rows.WriteByte('[')

	for i, event := range events {
		id, err := canonicalID(event.ID)
		if err != nil {
			return "", nil, eventError(i, event, fmt.Errorf("%w: %w", ErrInvalidEvent, err))
		}
		event.ID = id

		if event.Traceparent == "" && span.IsValid() {
			event = event.withTraceContext(span)
		}

		ids[i] = event.ID

		row, err := event.marshal()
		if err != nil {
			return "", nil, eventError(i, event, fmt.Errorf("%w: %w", ErrInvalidEvent, err))
		}

		if i > 0 {
			rows.WriteString(",")
		}
		rows.Write(row)
	}

	rows.WriteByte(']')

	return rows.String(), ids, nil
}
