package reconcile

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// copyBatchSize is the number of rows that a copier holds in memory.
const copyBatchSize = 10_000

// copier fills a temporary table in batches. Its errors are prefixed with the action.
type copier struct {
	conn    *pg.Conn
	action  string
	table   string
	columns []string
	rows    [][]any
}

func (c *copier) add(ctx context.Context, values ...any) error {
	c.rows = append(c.rows, values)
	if len(c.rows) < copyBatchSize {
		return nil
	}

	return c.flush(ctx)
}

func (c *copier) flush(ctx context.Context) error {
	if _, err := c.conn.CopyFrom(ctx, pgx.Identifier{"pg_temp", c.table}, c.columns, pgx.CopyFromRows(c.rows)); err != nil {
		return fmt.Errorf("%s: %w", c.action, err)
	}

	c.rows = c.rows[:0]

	return nil
}
