package catalog

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// queryOptional returns the first row of a query, or nil if there is none.
func queryOptional[T any](ctx context.Context, conn *pg.Conn, sql string, args ...any) (*T, error) {
	rows, err := queryAll[T](ctx, conn, sql, args...)
	if err != nil {
		return nil, err
	}
	if len(rows) == 0 {
		return nil, nil
	}

	return &rows[0], nil
}

// queryAll returns the rows of a query, whose columns are named after the fields of T.
func queryAll[T any](ctx context.Context, conn *pg.Conn, sql string, args ...any) ([]T, error) {
	rows, err := conn.Query(ctx, sql, args...)
	if err != nil {
		return nil, err
	}

	return pgx.CollectRows(rows, pgx.RowToStructByName[T])
}
