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

const countSelectedSQL = `SELECT count(*) FROM {outbox} o WHERE {condition}`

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

	condition, args, err := opts.Selection.condition(table)
	if err != nil {
		return result, err
	}

	query := table.SQL(countSelectedSQL, "{condition}", condition)
	if err := conn.QueryRow(ctx, query, args...).Scan(&result.Selected); err != nil {
		return result, fmt.Errorf("count rows of %s: %w", outbox.Table, err)
	}

	if requested := int64(len(opts.Selection.EventIDs)); result.Selected < requested {
		message := fmt.Sprintf("table %s has rows for %d of %d event IDs", outbox.Table, result.Selected, requested)

		return result, fault.NewOperator(fault.CodeEventUnknown, message, "outbox-cdc replay --dry-run --event-id ID", nil)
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
		result.Queued, err = table.QueueRows(ctx, tx, outboxtable.ReasonReplay, condition, args...)
		return err
	})

	return result, err
}

// condition returns the SQL condition for the selected rows, and its arguments. It casts the
// arguments rather than the columns, so that PostgreSQL can use an index.
func (s Selection) condition(table outboxtable.Table) (string, []any, error) {
	switch {
	case len(s.EventIDs) > 0:
		condition, err := eventIDCondition(table)
		return condition, []any{s.EventIDs}, err

	case s.AggregateType != "":
		condition, err := aggregateCondition(table)
		return condition, []any{s.AggregateType, s.AggregateID}, err

	default:
		condition, err := table.Between(s.Since, s.Until)
		return condition, nil, err
	}
}

func eventIDCondition(table outboxtable.Table) (string, error) {
	eventID, err := table.Column(decode.FieldEventID)
	if err != nil {
		return "", err
	}

	return fmt.Sprintf("o.%s = ANY ($1::text[]::%s[])", eventID.Identifier, eventID.Type), nil
}

func aggregateCondition(table outboxtable.Table) (string, error) {
	aggregateType, err := table.Column(decode.FieldAggregateType)
	if err != nil {
		return "", err
	}

	aggregateID, err := table.Column(decode.FieldAggregateID)
	if err != nil {
		return "", err
	}

	return fmt.Sprintf("o.%s = $1::text::%s AND o.%s = $2::text::%s",
		aggregateType.Identifier, aggregateType.Type, aggregateID.Identifier, aggregateID.Type), nil
}
