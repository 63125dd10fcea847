package outboxtest

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"maps"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/outbox"
)

// DB is implemented by pgx.Tx, *pgx.Conn and *pgxpool.Pool.
type DB interface {
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
}

// SQLDB is implemented by *sql.Tx, *sql.Conn and *sql.DB.
type SQLDB interface {
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

// RequireAppended stops the test unless exactly one event in public.outbox matches want, and returns
// that event with its Payload as a json.RawMessage. Fields of want that have their zero value match
// anything. Payloads are compared as JSON values. Pass the transaction to see uncommitted events.
func RequireAppended(tb testing.TB, db DB, want outbox.Event) outbox.Event {
	tb.Helper()
	return Table{}.RequireAppended(tb, db, want)
}

// RequireAppendedSQL is like [RequireAppended], but for database/sql.
func RequireAppendedSQL(tb testing.TB, db SQLDB, want outbox.Event) outbox.Event {
	tb.Helper()
	return Table{}.RequireAppendedSQL(tb, db, want)
}

// Table identifies an outbox table other than public.outbox.
type Table outbox.Table

// RequireAppended is like the function [RequireAppended], but reads t.
func (t Table) RequireAppended(tb testing.TB, db DB, want outbox.Event) outbox.Event {
	tb.Helper()

	return t.require(tb, want, func(query, pattern string) pgx.Row {
		return db.QueryRow(tb.Context(), query, pattern)
	})
}

// RequireAppendedSQL is like the function [RequireAppendedSQL], but reads t.
func (t Table) RequireAppendedSQL(tb testing.TB, db SQLDB, want outbox.Event) outbox.Event {
	tb.Helper()

	return t.require(tb, want, func(query, pattern string) pgx.Row {
		return db.QueryRowContext(tb.Context(), query, pattern)
	})
}

// findEventsSQL returns the number of rows that equal the JSON object $1 in each of its keys, one
// such row, and the ten newest rows. Converting the object to a row and back normalizes its values.
const findEventsSQL = `
WITH wanted AS (
    SELECT key, value
    FROM jsonb_each(to_jsonb(jsonb_populate_record(NULL::%[1]s, $1::text::jsonb)))
    WHERE value <> 'null'
), newest AS (
    SELECT * FROM %[1]s ORDER BY id DESC LIMIT 10
)
SELECT count(*),
       coalesce(min(to_jsonb(event)::text), ''),
       (SELECT coalesce(string_agg(to_jsonb(newest)::text, E'\n' ORDER BY id), 'none') FROM newest)
FROM %[1]s event
WHERE NOT EXISTS (SELECT FROM wanted WHERE to_jsonb(event) -> key <> value)`

func (t Table) require(tb testing.TB, want outbox.Event, queryRow func(query, pattern string) pgx.Row) outbox.Event {
	tb.Helper()

	pattern, err := encodePattern(want)
	if err != nil {
		tb.Fatalf("encode the wanted event: %v", err)
	}

	table := pgx.Identifier{cmp.Or(t.Schema, "public"), cmp.Or(t.Name, "outbox")}.Sanitize()

	var matches int
	var match, newest string
	if err := queryRow(fmt.Sprintf(findEventsSQL, table), pattern).Scan(&matches, &match, &newest); err != nil {
		tb.Fatalf("read %s: %v", table, err)
	}
	if matches != 1 {
		tb.Fatalf("%d events in %s match %s, want 1; the newest events are:\n%s", matches, table, pattern, newest)
	}

	var row struct {
		outbox.Event
		Payload json.RawMessage `json:"payload"`
	}
	if err := json.Unmarshal([]byte(match), &row); err != nil {
		tb.Fatalf("decode %s: %v", match, err)
	}
	row.Event.Payload = row.Payload

	return row.Event
}

// encodePattern returns the fields of an event that are set, as a JSON object keyed by column.
func encodePattern(event outbox.Event) (string, error) {
	if raw, ok := event.Payload.([]byte); ok {
		event.Payload = json.RawMessage(raw)
	}

	encoded, err := json.Marshal(event)
	if err != nil {
		return "", err
	}

	var fields map[string]json.RawMessage
	if err := json.Unmarshal(encoded, &fields); err != nil {
		return "", err
	}
	maps.DeleteFunc(fields, func(column string, value json.RawMessage) bool {
		return string(value) == "null" || (string(value) == `""` && column != "payload")
	})

	encoded, err = json.Marshal(fields)

	return string(encoded), err
}
