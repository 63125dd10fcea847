package outboxtable

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Row is an outbox row without its payload and headers.
type Row struct {
	Event *decode.Event

	// XID is the transaction that wrote the row, unless that was more than four billion transactions ago.
	XID uint64
}

// newestSQL returns the event ID of each row, and the 64-bit ID of the transaction that wrote it.
//
// xmin has only the lower 32 bits of that ID, but its distance from the next transaction ID is the
// same modulo 2^32. If the next ID is 2^32 + 10, then an xmin of 4 stands for 2^32 + 4, and an xmin
// of 20 for 20. The result is at least 1, so that callers can use zero for "no row".
const newestSQL = `
	WITH selected AS MATERIALIZED (
		SELECT {event_id} AS event_id, o.xmin::text::numeric AS xid, row_number() OVER (ORDER BY {order}) AS n
		FROM {outbox} o
		WHERE {row_filter} AND {event_id} <> '' AND {selection}
	)
	SELECT event_id, greatest(1, next_xid - (next_xid - xid) % 4294967296)
	FROM (SELECT * FROM selected ORDER BY n DESC LIMIT {limit}) newest,
	     CAST(pg_snapshot_xmax(pg_current_snapshot())::text AS numeric) next_xid
	ORDER BY n`

// Newest returns the newest limit rows of a selection, oldest first. It leaves out rows that the
// publication does not include.
func (t Table) Newest(ctx context.Context, conn *pg.Conn, s Selection, limit int) ([]Row, error) {
	if len(s.EventIDs) > 0 {
		// An ID that the column cannot hold, such as "abc" for a uuid, would fail the statement for all of them.
		existing, err := t.Existing(ctx, conn, s.EventIDs)
		if err != nil || len(existing) == 0 {
			return nil, err
		}

		s.EventIDs = slices.Collect(maps.Keys(existing))
	}

	condition, args, err := s.Condition(t)
	if err != nil {
		return nil, err
	}

	statement := t.SQL(newestSQL, "{selection}", condition, "{limit}", strconv.Itoa(limit))
	result, _ := conn.Query(ctx, statement, args...) // ForEachRow returns the error.

	var (
		ids  []string
		rows []Row
		id   string
		xid  uint64
	)

	_, err = pgx.ForEachRow(result, []any{&id, &xid}, func() error {
		ids = append(ids, id)
		rows = append(rows, Row{XID: xid})

		return nil
	})

	switch {
	// No row has an aggregate ID that its column cannot hold.
	case IsInvalidValue(err):
		return nil, nil
	case err != nil:
		return nil, fmt.Errorf("read rows of %s: %w", t.outbox.Table, err)
	}

	return t.addEvents(ctx, conn, rows, ids)
}

// addEvents reads the event of each row. It omits the rows that have been deleted in the meantime.
func (t Table) addEvents(ctx context.Context, conn *pg.Conn, rows []Row, eventIDs []string) ([]Row, error) {
	columns := t.ColumnList(t.nameUnlessLarge)

	// QueryEvents returns one event for each ID, but stops after about 8 MiB.
	for done := 0; done < len(rows); {
		events, err := t.QueryEvents(ctx, conn, t.SQL(readRowsSQL, "{columns}", columns), eventIDs[done:])
		if err != nil {
			return nil, err
		}

		for _, event := range events {
			rows[done].Event = event
			done++
		}
	}

	return slices.DeleteFunc(rows, func(row Row) bool { return row.Event == nil }), nil
}

// nameUnlessLarge selects a column, or NULL in place of the payload and the headers. The NULL comes from the
// table's row type, so that it has the name and the type that the decoder expects.
func (t Table) nameUnlessLarge(column Column) string {
	mapping := t.outbox.Columns

	if column.Name == mapping.Column(decode.FieldPayload) || column.Name == mapping.Column(decode.FieldHeaders) {
		return "(NULL::" + t.outbox.Table.Sanitize() + ")." + column.Identifier
	}

	return qualifiedName(column)
}
