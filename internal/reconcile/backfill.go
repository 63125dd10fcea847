package reconcile

import (
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
)

// BackfillResult counts the rows that [Backfill] found neither in a receipt nor in the slot.
type BackfillResult struct {
	// Chosen rows are published. Skipped rows count as delivered.
	Chosen  int64 `json:"chosen"`
	Skipped int64 `json:"skipped"`
}

// Backfill decides which existing rows are published: those that do not match the condition are
// recorded as delivered. A source has only one backfill, so a later call changes nothing and
// returns nil. The logger may be nil.
//
// The chosen rows, and any that are committed later, merely remain without a receipt until
// [CreateSlot] or [Recover] queues them. If a usable slot exists already, they are queued at once.
// That slot delivers the events that it holds, whether or not they match.
func Backfill(
	ctx context.Context, conn *pgx.Conn, outbox config.Outbox, chosen outboxtable.Condition, log *slog.Logger,
) (result *BackfillResult, err error) {
	err = compareExclusively(ctx, conn, outbox, log, func(c *comparison) error {
		result, err = c.backfill(ctx, chosen)
		return err
	})

	return result, err
}

func (c *comparison) backfill(ctx context.Context, chosen outboxtable.Condition) (*BackfillResult, error) {
	isDone, err := c.ledger.HasBackfill(ctx)
	if err != nil || isDone {
		return nil, err
	}

	if err := c.selectCandidates(ctx, c.sql(selectUnsettledSQL), c.outbox.Source); err != nil {
		return nil, err
	}
	if c.candidates == 0 {
		return &BackfillResult{}, c.ledger.RecordBackfill(ctx)
	}

	needsSlot, err := c.waitForUsableSlot(ctx)
	if err != nil {
		return nil, err
	}
	if err := c.narrowToGap(ctx); err != nil {
		return nil, err
	}

	var result BackfillResult

	// After an interruption, either the whole decision is on record or none of it.
	err = pgx.BeginFunc(ctx, c.conn, func(tx pgx.Tx) (err error) {
		if err := c.ledger.RecordBackfill(ctx); err != nil {
			return err
		}

		if result.Skipped, err = c.skipUnchosen(ctx, tx, chosen); err != nil {
			return err
		}
		result.Chosen = c.candidates

		if needsSlot {
			return nil
		}

		return c.queueInExistingSlot(ctx, tx)
	})

	return &result, err
}

const (
	// selectChosenSQL has no alias, so that the condition can qualify columns with the table's name.
	selectChosenSQL = `
		CREATE TABLE pg_temp.outbox_chosen AS
		SELECT {id_column}::pg_catalog.text AS event_id
		FROM {outbox}
		WHERE {condition}`

	skipUnchosenSQL = `
		WITH skipped AS (
			DELETE FROM pg_temp.outbox_candidate candidate
			WHERE NOT EXISTS (SELECT FROM pg_temp.outbox_chosen chosen WHERE chosen.event_id = candidate.event_id)
			RETURNING event_id
		), accepted AS (
			INSERT INTO {schema}.outbox_receipt (source, state, event_ids)
			SELECT $1::text, 'accepted', array_agg(event_id)
			FROM (SELECT event_id, row_number() OVER () / 10000 AS part FROM skipped) numbered
			GROUP BY part
		)
		SELECT count(*) FROM skipped`
)

// skipUnchosen records the candidates that do not match as delivered, and returns their number.
func (c *comparison) skipUnchosen(ctx context.Context, tx pgx.Tx, chosen outboxtable.Condition) (int64, error) {
	c.progress.Begin("choosing rows", 0)

	id, err := c.table.Column(decode.FieldEventID)
	if err != nil {
		return 0, err
	}

	if _, err := chosen.Exec(ctx, tx, c.table, selectChosenSQL, "{id_column}", id.Identifier); err != nil {
		return 0, fmt.Errorf("choose rows of %s: %w", c.outbox.Table, err)
	}

	var skipped int64
	if err := tx.QueryRow(ctx, c.sql(skipUnchosenSQL), c.outbox.Source).Scan(&skipped); err != nil {
		return 0, fmt.Errorf("record skipped rows: %w", err)
	}
	c.candidates -= skipped

	return skipped, nil
}

// queueInExistingSlot queues the chosen rows, unless they would follow newer events that have not
// been published yet.
func (c *comparison) queueInExistingSlot(ctx context.Context, tx pgx.Tx) error {
	if c.candidates == 0 {
		return c.ledger.CloseGap(ctx)
	}

	if c.sawPending {
		message := fmt.Sprintf("slot %s already holds newer events, which would be published before the chosen rows; "+
			"a new slot keeps the order, but loses events whose rows have been deleted", c.outbox.Slot)

		return fault.NewOperator(fault.CodeBackfillOrder, message, "outbox-cdc slot drop --yes", nil)
	}

	if err := check.Recoverable(ctx, c.conn, c.outbox); err != nil {
		return err
	}
	if _, err := c.queueCandidates(ctx, tx, outboxtable.ReasonRecover); err != nil {
		return err
	}

	return c.ledger.CloseGap(ctx)
}

// requireBackfill fails if no backfill has decided about the rows that predate setup. Until then,
// a row without a receipt may be one that another program has published long ago.
func (c *comparison) requireBackfill(ctx context.Context) error {
	isDone, err := c.ledger.HasBackfill(ctx)
	if err != nil || isDone {
		return err
	}

	message := fmt.Sprintf("table %s has rows without a receipt, and no backfill has been chosen for source %q",
		c.outbox.Table, c.outbox.Source)
	hint := "outbox-cdc setup --no-slot # with --backfill all, --backfill none or --backfill-where SQL"

	return fault.NewOperator(fault.CodeBackfillMissing, message, hint, nil)
}

// SlotOptions configure [CreateSlot].
type SlotOptions struct {
	// Timeout limits the wait for open transactions. The error then has SQLSTATE lock_not_available.
	Timeout time.Duration

	// Failover enables the slot's failover option, through a replication connection to Postgres.
	Failover bool
	Postgres pg.Config

	// Log, if not nil, receives progress reports.
	Log *slog.Logger
}

// CreateSlot creates the slot of a source that has published nothing yet. The slot begins with the
// rows that have no receipt, like one that [Recover] has replaced. The result is false if a usable
// slot exists already.
func CreateSlot(ctx context.Context, conn *pgx.Conn, outbox config.Outbox, opts SlotOptions) (created bool, err error) {
	err = compareExclusively(ctx, conn, outbox, opts.Log, func(c *comparison) error {
		created, err = c.isSlotUnusable(ctx)
		if err != nil || !created {
			return err
		}

		// There are no messages to compare with, so the stream does not have to exist.
		if _, err := c.replaceSlot(ctx, nil, opts.Timeout); err != nil {
			return err
		}
		if !opts.Failover {
			return nil
		}

		return enableFailover(ctx, c.conn, opts.Postgres, outbox.Slot)
	})

	return created, err
}

// compareExclusively runs work on an additional connection, which leaves the session of conn as it is.
func compareExclusively(
	ctx context.Context, conn *pgx.Conn, outbox config.Outbox, log *slog.Logger, work func(*comparison) error,
) error {
	reporter := progress.Start(log)
	defer reporter.Stop()

	return onSecondConn(ctx, conn, nil, func(conn *pgx.Conn) error {
		c, err := newComparison(ctx, conn, outbox, reporter)
		if err != nil {
			return err
		}
		if err := c.beginExclusive(ctx, stallTimeout); err != nil {
			return err
		}

		return work(c)
	})
}
