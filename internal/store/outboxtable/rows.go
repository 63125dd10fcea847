package outboxtable

import (
	"context"
	"fmt"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// ReadRows looks up outbox rows by event ID, and decodes them into events without positions. An event
// is nil if its row does not exist. The payload of an oversized row is never transferred.
//
// The result corresponds to a prefix of eventIDs: at least one, and about 8 MiB at most. The server
// sends the remaining rows in vain, so the caller should adapt the number of IDs to the length of the
// result.
func (t Table) ReadRows(ctx context.Context, conn *pg.Conn, eventIDs []string) ([]*decode.Event, error) {
	query := t.SQL(readRowsSQL, "{columns}", t.ColumnList(qualifiedName))
	events, err := t.queryWithinLimit(ctx, conn, query, textBytes, eventIDs)

	if isUnprintable(err) {
		// Each such failure takes the server seconds, which rules out a binary search for the row.
		if len(eventIDs) > 1 {
			return t.ReadRows(ctx, conn, eventIDs[:1])
		}

		return t.queryWithinLimit(ctx, conn, query, textBytesUnlessJSONB, eventIDs)
	}

	// After the ID column has been changed from text to uuid, a receipt may name an ID that fails the cast, and
	// with it the whole statement. Halve the list until that ID is left out, or is the only one.
	switch {
	case !IsInvalidValue(err):
		return events, err
	case len(eventIDs) == 1:
		return []*decode.Event{nil}, nil
	default:
		return t.ReadRows(ctx, conn, eventIDs[:len(eventIDs)/2])
	}
}

// readRowsSQL returns exactly one row per ID, in their order. Every stored row has a ctid, so that
// column is NULL only for an ID without a row.
const readRowsSQL = `
	SELECT o.*
	FROM unnest($1::text[]) WITH ORDINALITY wanted (id, n)
	LEFT JOIN LATERAL (
		SELECT o.ctid, {columns} FROM {outbox} o WHERE o.{id_column} = nullif(wanted.id, '')::{id_type} LIMIT 1
	) o ON true
	ORDER BY wanted.n`

// existingSQL uses a lateral join, which the planner cannot turn into a scan of the table.
const existingSQL = `
	SELECT wanted.id
	FROM unnest($1::text[]) wanted (id),
	     LATERAL (SELECT FROM {outbox} o WHERE o.{id_column} = nullif(wanted.id, '')::{id_type} LIMIT 1) o`

// Existing returns those of the event IDs that have a row.
func (t Table) Existing(ctx context.Context, conn *pg.Conn, eventIDs []string) (map[string]bool, error) {
	existing := map[string]bool{}

	return existing, t.addExisting(ctx, conn, eventIDs, existing)
}

// Finder returns a function that is like [Table.Existing], for a caller that has not described the table.
func Finder(conn *pg.Conn, outbox definition.Outbox) func(context.Context, []string) (map[string]bool, error) {
	return func(ctx context.Context, eventIDs []string) (map[string]bool, error) {
		table, err := Describe(ctx, conn, outbox)
		if err != nil {
			return nil, err
		}

		return table.Existing(ctx, conn, eventIDs)
	}
}

// addExisting adds the event IDs that have a row to existing. An ID that the column cannot hold, such
// as "abc" for a uuid, fails the whole statement, so the list is then halved until that ID is
// isolated.
func (t Table) addExisting(ctx context.Context, conn *pg.Conn, eventIDs []string, existing map[string]bool) error {
	if len(eventIDs) == 0 {
		return nil
	}

	var id string

	rows, _ := conn.Query(ctx, t.SQL(existingSQL), eventIDs) // ForEachRow returns the error.
	_, err := pgx.ForEachRow(rows, []any{&id}, func() error {
		existing[id] = true
		return nil
	})

	switch {
	case err == nil:
		return nil
	case !IsInvalidValue(err):
		return fmt.Errorf("look up rows of %s: %w", t.outbox.Table, err)
	case len(eventIDs) == 1:
		return nil
	}

	half := len(eventIDs) / 2
	if err := t.addExisting(ctx, conn, eventIDs[:half], existing); err != nil {
		return err
	}

	return t.addExisting(ctx, conn, eventIDs[half:], existing)
}

// PossibleIDs returns those of the event IDs that the column could hold. A uuid cannot hold "abc", for example.
// PostgreSQL accepts several spellings of a UUID, so the result has the one that is published.
func (t Table) PossibleIDs(ctx context.Context, conn *pg.Conn, eventIDs []string) ([]string, error) {
	var possible []string

	for _, id := range eventIDs {
		var canonical string

		switch err := conn.QueryRow(ctx, t.SQL(`SELECT $1::text::{id_type}::text`), id).Scan(&canonical); {
		case err == nil && t.HasUUIDs():
			possible = append(possible, canonical)
		case err == nil:
			possible = append(possible, id)
		case !IsInvalidValue(err):
			return nil, fmt.Errorf("check an event ID of %s: %w", t.outbox.Table, err)
		}
	}

	return possible, nil
}

// IsInvalidValue reports whether a statement has failed because text could not be cast to the type of a
// column. That happens to recorded values after the type has changed. No row has such a value.
func IsInvalidValue(err error) bool {
	state := pg.SQLState(err)

	return pgerrcode.IsDataException(state) || state == pgerrcode.CheckViolation || state == pgerrcode.NotNullViolation
}

const newestRowSQL = `SELECT o.ctid, {columns} FROM {outbox} o ORDER BY {newest_first} LIMIT 1`

// ReadNewestRow returns the event in the newest row, without a position, or nil if there are no rows.
// It scans the table unless a column that grows with time has an index.
func ReadNewestRow(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) (*decode.Event, error) {
	table, err := Describe(ctx, conn, outbox)
	if err != nil {
		return nil, err
	}

	newestFirst := "age(o.xmin), o.ctid DESC"
	if len(table.keys) > 0 {
		newestFirst = "o." + table.keys[0].Identifier + " DESC"
	}

	query := table.SQL(newestRowSQL, "{columns}", table.ColumnList(qualifiedName), "{newest_first}", newestFirst)

	events, err := table.queryWithinLimit(ctx, conn, query, textBytes)
	if isUnprintable(err) {
		events, err = table.queryWithinLimit(ctx, conn, query, textBytesUnlessJSONB)
	}
	if err != nil || len(events) == 0 {
		return nil, err
	}

	return events[0], nil
}
