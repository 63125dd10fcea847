package outboxtable

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Selection chooses outbox rows in exactly one way: by event ID, by aggregate or by time.
type Selection struct {
	EventIDs []string

	AggregateType string
	AggregateID   string

	// Since and Until refer to the occurred_at column. A zero time is unbounded.
	Since time.Time
	Until time.Time
}

// These conditions cast the arguments rather than the columns, so that PostgreSQL can use an index.
// The planner sees the arguments, and drops a time bound that is NULL.
const (
	byEventIDSQL   = `o.{id_column} = ANY ($1::text[]::{id_type}[])`
	byAggregateSQL = `o.{aggregate_type} = $1::text::{type_type} AND o.{aggregate_id} = $2::text::{aggregate_id_type}`
	byTimeSQL      = `(o.{occurred_at} >= $1 OR $1 IS NULL) AND (o.{occurred_at} < $2 OR $2 IS NULL)`
)

// Condition returns the condition for the selected rows of the table, whose alias is o, and its arguments.
func (s Selection) Condition(table Table) (string, []any, error) {
	switch {
	case len(s.EventIDs) > 0:
		return table.SQL(byEventIDSQL), []any{s.EventIDs}, nil
	case s.AggregateType != "":
		return s.byAggregate(table)
	default:
		return s.byTime(table)
	}
}

func (s Selection) byAggregate(table Table) (string, []any, error) {
	aggregateType, err := table.Column(decode.FieldAggregateType)
	if err != nil {
		return "", nil, err
	}

	aggregateID, err := table.Column(decode.FieldAggregateID)
	if err != nil {
		return "", nil, err
	}

	condition := table.SQL(byAggregateSQL,
		"{aggregate_type}", aggregateType.Identifier,
		"{type_type}", aggregateType.Type,
		"{aggregate_id}", aggregateID.Identifier,
		"{aggregate_id_type}", aggregateID.Type,
	)

	return condition, []any{s.AggregateType, s.AggregateID}, nil
}

func (s Selection) byTime(table Table) (string, []any, error) {
	occurredAt, err := table.Column(decode.FieldOccurredAt)
	if err != nil {
		return "", nil, err
	}

	condition := table.SQL(byTimeSQL, "{occurred_at}", occurredAt.Identifier)

	return condition, []any{table.TimeBound(occurredAt, s.Since), table.TimeBound(occurredAt, s.Until)}, nil
}

// Row is an outbox row without its payload and headers.
type Row struct {
	Event *decode.Event

	// XID is the transaction that wrote the row, unless that was more than four billion transactions ago.
	XID uint64
}

// newestSQL widens xmin to 64 bits, by its distance from the next transaction ID.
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

// Newest returns the last of the selected rows that the publication includes, oldest first.
func (t Table) Newest(ctx context.Context, conn *pg.Conn, s Selection, limit int) ([]Row, error) {
	if len(s.EventIDs) > 0 {
		// That drops the IDs which the column cannot hold.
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
	case IsInvalidValue(err):
		return nil, nil
	case err != nil:
		return nil, fmt.Errorf("read rows of %s: %w", t.outbox.Table, err)
	}

	return t.addEvents(ctx, conn, rows, ids)
}

// addEvents omits the rows that have been deleted in the meantime.
func (t Table) addEvents(ctx context.Context, conn *pg.Conn, rows []Row, eventIDs []string) ([]Row, error) {
	columns := t.ColumnList(func(column Column) string {
		isLarge := column.Name == t.outbox.Columns.Column(decode.FieldPayload) || column.Name == t.outbox.Columns.Column(decode.FieldHeaders)
		if isLarge {
			return "(NULL::" + t.outbox.Table.Sanitize() + ")." + column.Identifier
		}

		return qualifiedName(column)
	})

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
