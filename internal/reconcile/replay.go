package reconcile

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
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

// ReplayOptions configure [Replay].
type ReplayOptions struct {
	Selection Selection

	// DryRun only counts the rows.
	DryRun bool

	// Confirm, if not nil, is called before any row is queued. An error aborts the replay.
	Confirm func(selected int64) error
}

// ReplayResult is the result of [Replay], in rows.
type ReplayResult struct {
	Queued   int64 `json:"queued"`
	Selected int64 `json:"selected"`
}

// Replay queues the selected rows, oldest first, whether or not they have been delivered. It fails
// and queues nothing if there are fewer rows than event IDs.
func Replay(ctx context.Context, conn *pgx.Conn, outbox config.Outbox, opts ReplayOptions) (result ReplayResult, err error) {
	if err := check.Deliverable(ctx, conn, outbox); err != nil {
		return result, err
	}

	table, err := outboxtable.Describe(ctx, conn, outbox)
	if err != nil {
		return result, err
	}

	selected, err := opts.Selection.statements(table)
	if err != nil {
		return result, err
	}

	if err := conn.QueryRow(ctx, selected.countSQL, selected.args...).Scan(&result.Selected); err != nil {
		return result, fmt.Errorf("count rows of %s: %w", outbox.Table, err)
	}

	if requested := int64(len(opts.Selection.EventIDs)); result.Selected < requested {
		message := fmt.Sprintf("table %s has rows for %d of %d event IDs", outbox.Table, result.Selected, requested)

		return result, fault.NewOperator(fault.CodeEventUnknown, message, "correct or omit that --event-id; an event cannot be replayed once its row is deleted", nil)
	}

	if opts.DryRun {
		return result, nil
	}

	if opts.Confirm != nil {
		if err := opts.Confirm(result.Selected); err != nil {
			return result, err
		}
	}

	err = pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) (err error) {
		result.Queued, err = table.Queue(ctx, tx, selected.queueSQL, append(selected.args, outboxtable.ReasonReplay)...)
		return err
	})

	return result, err
}

// These statements cast the arguments rather than the columns, so that PostgreSQL can use an index.
// The planner sees the arguments, and drops a time bound that is NULL.
const (
	countByEventIDSQL = `
		SELECT count(*)
		FROM {outbox} o
		WHERE o.{id_column} = ANY ($1::text[]::{id_type}[])`

	queueByEventIDSQL = `
		INSERT INTO {replay} ({mapped_columns}, reason)
		SELECT {mapped_columns}, $2::text
		FROM {outbox} o
		WHERE o.{id_column} = ANY ($1::text[]::{id_type}[])
		ORDER BY {order}`

	countByAggregateSQL = `
		SELECT count(*)
		FROM {outbox} o
		WHERE o.{type_column} = $1::text::{type_type} AND o.{id_column} = $2::text::{id_type}`

	queueByAggregateSQL = `
		INSERT INTO {replay} ({mapped_columns}, reason)
		SELECT {mapped_columns}, $3::text
		FROM {outbox} o
		WHERE o.{type_column} = $1::text::{type_type} AND o.{id_column} = $2::text::{id_type}
		ORDER BY {order}`

	countByTimeSQL = `
		SELECT count(*)
		FROM {outbox} o
		WHERE (o.{occurred_at} >= $1 OR $1 IS NULL) AND (o.{occurred_at} < $2 OR $2 IS NULL)`

	queueByTimeSQL = `
		INSERT INTO {replay} ({mapped_columns}, reason)
		SELECT {mapped_columns}, $3::text
		FROM {outbox} o
		WHERE (o.{occurred_at} >= $1 OR $1 IS NULL) AND (o.{occurred_at} < $2 OR $2 IS NULL)
		ORDER BY {order}`
)

// replayStatements count and queue the rows of a Selection.
type replayStatements struct {
	countSQL string
	queueSQL string

	// args are the arguments of both statements. queueSQL takes the reason after them.
	args []any
}

func (s Selection) statements(table outboxtable.Table) (replayStatements, error) {
	switch {
	case len(s.EventIDs) > 0:
		return s.byEventID(table)
	case s.AggregateType != "":
		return s.byAggregate(table)
	default:
		return s.byTime(table)
	}
}

func (s Selection) byEventID(table outboxtable.Table) (replayStatements, error) {
	eventID, err := table.Column(decode.FieldEventID)
	if err != nil {
		return replayStatements{}, err
	}

	names := []string{"{id_column}", eventID.Identifier, "{id_type}", eventID.Type}

	return replayStatements{
		countSQL: table.SQL(countByEventIDSQL, names...),
		queueSQL: table.SQL(queueByEventIDSQL, names...),
		args:     []any{s.EventIDs},
	}, nil
}

func (s Selection) byAggregate(table outboxtable.Table) (replayStatements, error) {
	aggregateType, err := table.Column(decode.FieldAggregateType)
	if err != nil {
		return replayStatements{}, err
	}

	aggregateID, err := table.Column(decode.FieldAggregateID)
	if err != nil {
		return replayStatements{}, err
	}

	names := []string{
		"{type_column}", aggregateType.Identifier,
		"{type_type}", aggregateType.Type,
		"{id_column}", aggregateID.Identifier,
		"{id_type}", aggregateID.Type,
	}

	return replayStatements{
		countSQL: table.SQL(countByAggregateSQL, names...),
		queueSQL: table.SQL(queueByAggregateSQL, names...),
		args:     []any{s.AggregateType, s.AggregateID},
	}, nil
}

func (s Selection) byTime(table outboxtable.Table) (replayStatements, error) {
	occurredAt, err := table.Column(decode.FieldOccurredAt)
	if err != nil {
		return replayStatements{}, err
	}

	return replayStatements{
		countSQL: table.SQL(countByTimeSQL, "{occurred_at}", occurredAt.Identifier),
		queueSQL: table.SQL(queueByTimeSQL, "{occurred_at}", occurredAt.Identifier),
		args:     []any{outboxtable.TimeBound(s.Since), outboxtable.TimeBound(s.Until)},
	}, nil
}
