package reconcile

import (
	"context"
	"fmt"
	"log/slog"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// RecoverOptions configure [Recover].
type RecoverOptions struct {
	// Accept records the rows that [Verify] would report as missing as delivered, instead of
	// publishing them. Delivery then continues on a recreated stream.
	Accept bool

	// DryRun only counts the rows.
	DryRun bool

	// Automatic means that a forwarder is recovering its own outbox. Recover then returns a
	// transient error instead of waiting for another process, whose work it would only repeat.
	Automatic bool

	// NoFailover leaves the slot's failover option disabled. Otherwise it is enabled through a
	// replication connection to Postgres.
	NoFailover bool
	Postgres   pg.Config

	// Log receives progress reports and warnings. It is required.
	Log *slog.Logger
}

// RecoverResult is the result of [Recover]. In a dry run it reports what would be done.
type RecoverResult struct {
	Queued   int64  `json:"queued"`
	Accepted int64  `json:"accepted"`
	Slot     string `json:"slot"`

	// Refill is the number of events that the leader republishes because the stream has lost them.
	Refill int64 `json:"refill"`

	// Replaced reports whether the slot was replaced.
	Replaced bool `json:"-"`
}

// Recover queues every row that has no receipt and that the slot will not deliver. It replaces an
// unusable slot, and lets the leader refill a recreated stream. It is safe to interrupt and repeat.
func Recover(
	ctx context.Context, conn *pgx.Conn, stream Stream, outbox config.Outbox, opts RecoverOptions,
) (RecoverResult, error) {
	if err := check.Recoverable(ctx, conn, outbox); err != nil {
		return RecoverResult{}, err
	}

	outbox, err := receipt.ResolveSource(ctx, conn, outbox)
	if err != nil {
		return RecoverResult{}, err
	}

	if !opts.Automatic {
		if err := checkMatchesLeader(ctx, conn, outbox); err != nil {
			return RecoverResult{}, err
		}
	}

	result, err := resolveMissing(ctx, conn, stream, outbox, opts)
	if err != nil {
		return result, err
	}
	if opts.DryRun {
		return result, nil
	}

	if result.Replaced {
		opts.Log.Warn("slot replaced", "slot", outbox.Slot,
			"effect", "undelivered events whose rows were deleted can be neither recovered nor counted")
	}

	// Enabling failover disconnects the leader, which a forwarder must not do to itself.
	keepsOwnSlot := opts.Automatic && !result.Replaced
	if opts.NoFailover || keepsOwnSlot {
		return result, nil
	}

	return result, enableFailover(ctx, conn, opts.Postgres, outbox.Slot)
}

// resolveMissing queues or accepts the missing rows. Either way it replaces an unusable slot.
func resolveMissing(
	ctx context.Context, conn *pgx.Conn, stream Stream, outbox config.Outbox, opts RecoverOptions,
) (RecoverResult, error) {
	reporter := progress.Start(opts.Log)
	defer reporter.Stop()

	c, err := newComparison(ctx, conn, outbox, reporter)
	if err != nil {
		return RecoverResult{}, err
	}

	timeout := stallTimeout
	if opts.Automatic {
		timeout = 0
	}

	if err := c.beginExclusive(ctx, timeout); err != nil {
		return RecoverResult{}, err
	}

	if opts.Accept {
		return c.acceptMissing(ctx, stream, opts.DryRun)
	}

	return c.queueMissing(ctx, stream, opts.DryRun)
}

// queueMissing queues the rows of the gap, in the existing slot if it is usable.
func (c *comparison) queueMissing(ctx context.Context, stream Stream, dryRun bool) (result RecoverResult, err error) {
	result.Slot = c.outbox.Slot

	if result.Refill, err = c.recoverStream(ctx, stream, dryRun); err != nil {
		return result, err
	}

	if result.Replaced, err = c.isSlotUnusable(ctx); err != nil {
		return result, err
	}

	// Replacing the slot involves a comparison of its own.
	if !result.Replaced || dryRun {
		if err := c.selectCandidates(ctx, c.sql(selectUnsettledSQL), c.outbox.Source); err != nil {
			return result, err
		}
		if result.Replaced, err = c.waitForUsableSlot(ctx); err != nil {
			return result, err
		}
	}

	if result.Replaced && !dryRun {
		result.Queued, err = c.replaceSlot(ctx, stream, lockTimeout)
	} else {
		result.Queued, err = c.closeGap(ctx, stream, dryRun)
	}

	return result, err
}

const countAwaitingRestoreSQL = `
	SELECT coalesce(sum(cardinality(event_ids)), 0)
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND (state = 'void' OR state = 'stored' AND number > $2 AND number <= $3)`

// recoverStream returns the number of events that the leader is to republish.
func (c *comparison) recoverStream(ctx context.Context, stream Stream, dryRun bool) (int64, error) {
	state, err := receipt.Compare(ctx, c.ledger, stream)
	if err != nil {
		return 0, err
	}

	if !dryRun {
		if err := c.allowRefill(ctx, state); err != nil {
			return 0, err
		}
	}

	var events int64
	err = c.conn.QueryRow(ctx, c.sql(countAwaitingRestoreSQL), c.outbox.Source, state.Valid.Number, state.Newest.Number).
		Scan(&events)
	if err != nil {
		return 0, fmt.Errorf("count void receipts: %w", err)
	}

	return events, nil
}

// allowRefill voids the receipts of a recreated stream. After a rollback the leader does that itself.
func (c *comparison) allowRefill(ctx context.Context, state receipt.Comparison) error {
	if state.Outcome != receipt.Recreated {
		return nil
	}

	return c.ledger.Rewind(ctx, state, receipt.Void)
}

// closeGap queues the candidates that belong to the gap, and returns their number.
func (c *comparison) closeGap(ctx context.Context, stream Stream, dryRun bool) (queued int64, err error) {
	if _, err := c.readUnreceipted(ctx, stream); err != nil {
		return 0, err
	}
	if err := c.narrowToGap(ctx); err != nil {
		return c.candidates, err
	}
	if dryRun {
		return c.candidates, nil
	}

	err = pgx.BeginFunc(ctx, c.conn, func(tx pgx.Tx) error {
		if queued, err = c.queueCandidates(ctx, tx, outboxtable.ReasonRecover); err != nil {
			return err
		}

		return c.ledger.CloseGap(ctx)
	})

	return queued, err
}

// waitForUsableSlot is waitForSlot, except that it reports a slot that has to be replaced. A slot that
// can be read is always kept, because events whose rows were deleted exist only there.
func (c *comparison) waitForUsableSlot(ctx context.Context) (unusable bool, err error) {
	unusable, err = c.isSlotUnusable(ctx)
	if err != nil {
		return unusable, err
	}
	if unusable {
		return true, nil
	}

	err = c.waitForSlot(ctx, slotAccess{peekIfFree: true, copyIfSlow: true})
	if catalog.IsSlotUnreadable(err) {
		return true, exec(ctx, c.conn, "clear pending events", "TRUNCATE pg_temp.outbox_pending")
	}

	return false, err
}
