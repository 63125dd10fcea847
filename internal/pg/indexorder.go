package pg

import (
	"context"

	"github.com/jackc/pgx/v5"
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
