package catalog

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// queryAll returns the rows of a query, whose columns are named after the fields of T. An error is
// prefixed with the action, such as "read privileges".
func queryAll[T any](ctx context.Context, conn *pg.Conn, action, sql string, args ...any) ([]T, error) {
	rows, _ := conn.Query(ctx, sql, args...) // CollectRows returns the error.

	values, err := pgx.CollectRows(rows, pgx.RowToStructByName[T])
	if err != nil {
		return nil, fmt.Errorf("%s: %w", action, err)
	}

	return values, nil
}

// queryOptional is like queryAll, but returns only the first row, or nil if there is none.
func queryOptional[T any](ctx context.Context, conn *pg.Conn, action, sql string, args ...any) (*T, error) {
	values, err := queryAll[T](ctx, conn, action, sql, args...)
	if err != nil || len(values) == 0 {
		return nil, err
	}

	return &values[0], nil
}

// queryOne is like queryAll for a query that always returns exactly one row.
func queryOne[T any](ctx context.Context, conn *pg.Conn, action, sql string, args ...any) (value T, err error) {
	values, err := queryAll[T](ctx, conn, action, sql, args...)
	if err != nil {
		return value, err
	}

	return values[0], nil
}
