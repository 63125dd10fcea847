package outboxtable

import (
	"context"
	"strings"
	"time"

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

// Readings returns the selection for each way to divide its aggregate into a type and an ID. Commands print and take
// an aggregate as TYPE/ID, and either part may contain slashes, so a/b/c can also be the ID c of the type a/b.
func (s Selection) Readings() []Selection {
	readings := []Selection{s}

	for {
		before, after, hasSlash := strings.Cut(s.AggregateID, "/")
		if !hasSlash {
			return readings
		}

		s.AggregateType += "/" + before
		s.AggregateID = after
		readings = append(readings, s)
	}
}

// Resolve returns the first of [Selection.Readings] that has a row, or else the selection itself.
func (t Table) Resolve(ctx context.Context, conn *pg.Conn, s Selection) (Selection, error) {
	readings := s.Readings()
	if len(readings) == 1 {
		return s, nil
	}

	for _, reading := range readings {
		if rows, err := t.Newest(ctx, conn, reading, 1); err != nil || len(rows) > 0 {
			return reading, err
		}
	}

	return s, nil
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
