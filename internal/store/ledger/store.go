package ledger

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// store runs statements on the ledger's tables for one outbox. Every part of a [Ledger] embeds it.
type store struct {
	db     statedb.DB
	source string
}

// amongIDsSQL selects the ascending IDs in $2. The range makes the planner use the primary key even
// without statistics.
const amongIDsSQL = `id = ANY ($2::bigint[]) AND id BETWEEN ($2::bigint[])[1] AND ($2::bigint[])[cardinality($2::bigint[])]`

// inTx calls work with a ledger whose parts all use the same transaction.
func (s store) inTx(ctx context.Context, work func(Ledger) error) error {
	return s.db.InTx(ctx, func(tx statedb.DB) error { return work(newLedger(tx)) })
}

// collect returns the rows of a query, whose columns are in the order of the fields of T.
func collect[T any](ctx context.Context, s store, statement string, args ...any) ([]T, error) {
	return statedb.Collect[T](ctx, s.db, "read receipts", statement, args...)
}

// scanFirst scans the result of a query that returns at most one row. It leaves dest unchanged if
// there is no row.
func (s store) scanFirst(ctx context.Context, statement string, args []any, dest ...any) error {
	err := pg.QueryInIndexOrder(ctx, s.db.Conn, s.db.SQL(statement), args, func(rows pgx.Rows) error {
		_, err := pgx.ForEachRow(rows, dest, func() error { return nil })

		return err
	})
	if err != nil {
		return fmt.Errorf("read receipts: %w", err)
	}

	return nil
}
