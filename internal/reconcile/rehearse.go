package reconcile

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
)

// sampleFilterSQL narrows the row filter to a few rows, which the server finds without a scan.
const sampleFilterSQL = `({row_filter} AND o.ctid = ANY (ARRAY(SELECT ctid FROM {outbox} LIMIT 10)))`

// Rehearse runs the statements with which [Recover] queues a gap, on a few rows of the table. The
// caller must roll tx back, so that the slot does not deliver them. Rehearse touches no slot, and
// blocks neither writers nor another recovery.
func Rehearse(ctx context.Context, tx pgx.Tx, outbox config.Outbox) error {
	conn := tx.Conn()

	if err := check.Recoverable(ctx, conn, outbox); err != nil {
		return err
	}
	if err := checkMatchesLeader(ctx, conn, outbox); err != nil {
		return err
	}

	reporter := progress.Start(slog.New(slog.DiscardHandler))
	defer reporter.Stop()

	// The stand-in has no receipts, so every row of the sample belongs to its gap.
	c, err := newComparison(ctx, conn, check.StandIn(outbox), reporter)
	if err != nil {
		return err
	}
	c.rowFilter = c.sql(sampleFilterSQL)

	if err := c.beginExclusive(ctx, stallTimeout); err != nil {
		return err
	}
	if err := c.ledger.RecordBackfill(ctx); err != nil {
		return err
	}
	if _, err := c.writeBarrier(ctx); err != nil {
		return err
	}
	if _, err := c.queueGap(ctx, tx, selectUnsettledSQL, c.outbox.Source); err != nil {
		return err
	}
	if err := c.ledger.CloseGap(ctx); err != nil {
		return err
	}

	return c.rehearseLock(ctx, tx)
}

// rehearseLockSQL requires the same privileges as lockOutboxSQL, but does not conflict with writers.
const rehearseLockSQL = `LOCK TABLE {outbox} IN SHARE UPDATE EXCLUSIVE MODE NOWAIT`

func (c *comparison) rehearseLock(ctx context.Context, tx pgx.Tx) error {
	err := pgx.BeginFunc(ctx, tx, func(savepoint pgx.Tx) error {
		_, err := savepoint.Exec(ctx, c.sql(rehearseLockSQL))
		return err
	})

	// A vacuum may hold the lock. The server has checked the privileges by then.
	if err != nil && pg.SQLState(err) != pgerrcode.LockNotAvailable {
		return fmt.Errorf("lock %s: %w", c.outbox.Table, err)
	}

	return nil
}
