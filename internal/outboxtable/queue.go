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

const clearReplaySQL = `DELETE FROM {replay}`

// Queue runs a statement that inserts events into the replay table, and returns their number. They
// are published in the order of insertion. The caller has already applied [Table.SQL].
func (t Table) Queue(ctx context.Context, tx pgx.Tx, statement string, args ...any) (int64, error) {
	if err := t.checkReplayColumns(); err != nil {
		return 0, err
	}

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

// ColumnList returns one SQL expression per mapped column, separated by commas.
func (t Table) ColumnList(expression func(Column) string) string {
	expressions := make([]string, len(t.columns))
	for i, column := range t.columns {
		expressions[i] = expression(column)
	}

	return strings.Join(expressions, ", ")
}

func identifier(column Column) string {
	return column.Identifier
}

func qualifiedName(column Column) string {
	return "o." + column.Identifier
}
