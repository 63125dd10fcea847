package outboxtable

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// Condition is a Boolean SQL expression over a row of the outbox table, written by the operator.
// It runs with the privileges of the connection.
type Condition struct {
	expression string
	searchPath string
}

// NewCondition returns a condition whose names are resolved in [catalog.TrustedSearchPath]. It does
// not parse the expression. The connection must not be in a transaction.
func NewCondition(ctx context.Context, conn *pg.Conn, expression string) (Condition, error) {
	searchPath, err := catalog.TrustedSearchPath(ctx, conn)

	return Condition{expression: expression, searchPath: searchPath}, err
}

const setLocalSearchPathSQL = `SELECT pg_catalog.set_config('search_path', $1, true)`

// Exec runs a statement in which {condition} stands for the condition, and returns the number of
// rows affected. Other placeholders are those of [Table.SQL].
func (c Condition) Exec(ctx context.Context, tx pgx.Tx, table Table, statement string, pairs ...string) (int64, error) {
	if _, err := tx.Exec(ctx, setLocalSearchPathSQL, c.searchPath); err != nil {
		return 0, fmt.Errorf("set search_path: %w", err)
	}

	// The line break ends a trailing comment, and the extended protocol rejects a second statement.
	statement = table.SQL(statement, append(pairs, "{condition}", "("+c.expression+"\n)")...)

	result, err := tx.Conn().PgConn().ExecParams(ctx, statement, nil, nil, nil, nil).Close()
	if err != nil {
		return 0, err
	}

	if _, err := tx.Exec(ctx, setLocalSearchPathSQL, "pg_catalog"); err != nil {
		return 0, fmt.Errorf("restore search_path: %w", err)
	}

	return result.RowsAffected(), nil
}

const selectMatchingSQL = `SELECT FROM {outbox} WHERE {condition}`

// Count returns the number of rows that match. It runs in a read-only transaction.
func (c Condition) Count(ctx context.Context, conn *pg.Conn, table Table) (rows int64, err error) {
	err = pgx.BeginTxFunc(ctx, conn, pgx.TxOptions{AccessMode: pgx.ReadOnly}, func(tx pgx.Tx) error {
		rows, err = c.Exec(ctx, tx, table, selectMatchingSQL)
		return err
	})

	return rows, err
}
