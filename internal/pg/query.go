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

// querier is a connection, pool or transaction.
type querier interface {
	Query(ctx context.Context, sql string, args ...any) (pgx.Rows, error)
	QueryRow(ctx context.Context, sql string, args ...any) pgx.Row
}

// QueryValue runs a query that returns one row with one column, and prefixes an error with the action.
func QueryValue[T any](ctx context.Context, db querier, action, sql string, args ...any) (T, error) {
	var value, zero T
	if err := db.QueryRow(ctx, sql, args...).Scan(&value); err != nil {
		return zero, fmt.Errorf("%s: %w", action, err)
	}

	return value, nil
}

// QueryStrings runs a query that returns one text column, and prefixes an error with the action.
func QueryStrings(ctx context.Context, db querier, action, sql string, args ...any) ([]string, error) {
	rows, _ := db.Query(ctx, sql, args...) // CollectRows returns the error.

	values, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return nil, fmt.Errorf("%s: %w", action, err)
	}

	return values, nil
}

// QuerySet is like [QueryStrings], but returns the distinct values as a set.
func QuerySet(ctx context.Context, db querier, action, sql string, args ...any) (map[string]bool, error) {
	values, err := QueryStrings(ctx, db, action, sql, args...)

	set := make(map[string]bool, len(values))
	for _, value := range values {
		set[value] = true
	}

	return set, err
}

// Collect returns the rows of a query, whose columns are in the order of the fields of T.
func Collect[T any](ctx context.Context, conn *Conn, sql string, args ...any) ([]T, error) {
	rows, _ := conn.Query(ctx, sql, args...) // CollectRows returns the error.

	return pgx.CollectRows(rows, pgx.RowToStructByPos[T])
}
