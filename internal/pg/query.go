package pg

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

const (
	// Disabling sorts inflates the estimated cost of those that remain, which would trigger JIT compilation.
	forceIndexSQL     = `SELECT set_config('enable_sort', 'off', true), set_config('jit', 'off', true)`
	restorePlannerSQL = `SELECT set_config('enable_sort', 'on', true)`
)

type batchSender interface {
	SendBatch(ctx context.Context, batch *pgx.Batch) pgx.BatchResults
}

// QueryInIndexOrder runs a query whose ORDER BY matches an index, and passes its rows to read. The planner
// has to use that index. If statistics are missing or outdated, it would otherwise expect few rows, and
// answer a query with LIMIT by sorting the rest of the table.
func QueryInIndexOrder(ctx context.Context, db batchSender, query string, args []any, read func(pgx.Rows) error) error {
	// A batch is one transaction, unless the caller has begun one.
	var batch pgx.Batch

	batch.Queue(forceIndexSQL)
	batch.Queue(query, args...).Query(read)
	batch.Queue(restorePlannerSQL)

	return db.SendBatch(ctx, &batch).Close()
}

// executor is a connection, pool or transaction.
type executor interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
}

// Exec runs a statement, and prefixes an error with the action.
func Exec(ctx context.Context, db executor, action, sql string, args ...any) error {
	if _, err := db.Exec(ctx, sql, args...); err != nil {
		return fmt.Errorf("%s: %w", action, err)
	}

	return nil
}

// Collect returns the rows of a query, whose columns are in the order of the fields of T.
func Collect[T any](ctx context.Context, conn *Conn, sql string, args ...any) ([]T, error) {
	rows, _ := conn.Query(ctx, sql, args...) // CollectRows returns the error.

	return pgx.CollectRows(rows, pgx.RowToStructByPos[T])
}
