package outboxtable

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Reason is why an event is queued. It becomes the Outbox-Republished header of the message.
type Reason string

// Each reason is named after the operation that queues the event.
const (
	ReasonRecover Reason = "recover"
	ReasonRepair  Reason = "repair"
	ReasonReplay  Reason = "replay"
	ReasonRetry   Reason = "retry"
)

const (
	selectRowsSQL = `
		SELECT {columns}
		FROM {outbox} o
		WHERE {condition}
		ORDER BY {order}`

	queueSQL = `
		INSERT INTO {replay} ({columns}, reason)
		{query}`

	clearReplaySQL = `DELETE FROM {replay}`
)

// QueueRows queues the outbox rows that satisfy a condition, oldest first, and returns their number.
func (t Table) QueueRows(ctx context.Context, tx pgx.Tx, reason Reason, condition string, args ...any) (int64, error) {
	query := t.SQL(selectRowsSQL, "{columns}", t.ReplayValues(reason, qualifiedName), "{condition}", condition)

	return t.Queue(ctx, tx, query, args...)
}

// Queue queues the rows of a query, in order, and returns their number. The query must take its
// select list from [Table.ReplayValues].
func (t Table) Queue(ctx context.Context, tx pgx.Tx, query string, args ...any) (int64, error) {
	if err := t.checkReplayColumns(); err != nil {
		return 0, err
	}

	columns := t.columnList(func(column Column) string { return column.Identifier })
	statement := t.SQL(queueSQL, "{columns}", columns, "{query}", query)

	inserted, err := tx.Exec(ctx, statement, args...)
	if err != nil {
		return 0, fmt.Errorf("insert into %s: %w", t.outbox.Table.Replay(), err)
	}

	// The slot delivers the inserts even though the rows never become visible.
	if _, err := tx.Exec(ctx, t.SQL(clearReplaySQL)); err != nil {
		return 0, fmt.Errorf("clear %s: %w", t.outbox.Table.Replay(), err)
	}

	return inserted.RowsAffected(), nil
}

func (t Table) checkReplayColumns() error {
	replay := t.outbox.Table.Replay()

	for _, column := range t.columns {
		if !column.InReplay {
			message := fmt.Sprintf("table %s is missing the mapped column %s", replay, column.Identifier)
			hint := fmt.Sprintf("ALTER TABLE %s ADD COLUMN %s %s", catalog.SQLName(replay), column.Identifier, column.Type)

			return fault.NewOperator(fault.CodeReplayColumn, message, hint, nil)
		}
	}

	return nil
}

// ReplayValues returns the select list for a row of the replay table. The function value returns
// the SQL expression for a column.
func (t Table) ReplayValues(reason Reason, value func(Column) string) string {
	return fmt.Sprintf("%s, '%s'", t.columnList(value), reason)
}

// columnList returns one SQL expression per mapped column, separated by commas.
func (t Table) columnList(expression func(Column) string) string {
	expressions := make([]string, len(t.columns))
	for i, column := range t.columns {
		expressions[i] = expression(column)
	}

	return strings.Join(expressions, ", ")
}

func qualifiedName(column Column) string {
	return "o." + column.Identifier
}
