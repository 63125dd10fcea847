package reconcile

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// executor is a connection or a transaction.
type executor interface {
	Exec(ctx context.Context, sql string, args ...any) (pgconn.CommandTag, error)
}

// exec runs a statement, and prefixes an error with the action.
func exec(ctx context.Context, db executor, action, sql string, args ...any) error {
	if _, err := db.Exec(ctx, sql, args...); err != nil {
		return fmt.Errorf("%s: %w", action, err)
	}

	return nil
}

func collect[T any](ctx context.Context, conn *pg.Conn, sql string, args ...any) ([]T, error) {
	rows, err := conn.Query(ctx, sql, args...)
	if err != nil {
		return nil, err
	}

	return pgx.CollectRows(rows, pgx.RowToStructByPos[T])
}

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

// noTimeout leaves it to the context or the attempt to stop a poll.
const noTimeout time.Duration = math.MaxInt64

// poll repeats an attempt until it is done or fails. After the timeout it returns false and no error.
func poll(ctx context.Context, timeout, interval time.Duration, attempt func() (done bool, err error)) (bool, error) {
	startedAt := time.Now()

	ticker := time.NewTicker(interval)
	defer ticker.Stop()

	for {
		done, err := attempt()
		if err != nil {
			return done, err
		}
		if done {
			return true, nil
		}
		if time.Since(startedAt) >= timeout {
			return false, nil
		}

		select {
		case <-ticker.C:
		case <-ctx.Done():
			return false, ctx.Err()
		}
	}
}

// retryOn turns an error into the result of an attempt, so that poll retries only this SQLSTATE.
func retryOn(err error, sqlState string) (bool, error) {
	if pg.SQLState(err) == sqlState {
		return false, nil
	}

	return true, err
}
