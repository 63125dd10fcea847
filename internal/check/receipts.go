package check

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// checkReceipts reports what the receipts reveal about delivery, and what would weaken them.
func (fs *report) checkReceipts(ctx context.Context, conn *pg.Conn, outbox config.Outbox, comparison receipt.Comparison) error {
	ledger := receipt.NewLedger(conn, outbox)

	state, err := ledger.SourceState(ctx)
	if err != nil {
		return err
	}

	// The first audit completes the setup too, unless it finds a gap.
	if state.Phase == receipt.PhaseNew {
		// Recover refuses only if there is a row to publish.
		level := preflight.LevelWarn
		if hasRows(ctx, conn, outbox.Table) {
			level = preflight.LevelFail
		}

		fs.Add(level, fault.CodeBackfillMissing, outbox.Command("setup"),
			"source %q has not been through setup: recover publishes nothing until a backfill is chosen", outbox.Source)
	}

	if state.GapEvents > 0 {
		fs.AddError(receipt.GapError(outbox, state.GapEvents))
	}

	incidents, err := ledger.Incidents(ctx, receipt.FewIDs)
	if err != nil {
		return err
	}

	fs.AddError(incidents.Err(outbox))

	if comparison.Outcome == receipt.RolledBack {
		fs.Warn(fault.CodeStreamRolledBack, outbox.Command("start"), "%s; a running forwarder republishes them", comparison.Err(outbox))
	} else {
		fs.AddError(comparison.Err(outbox))
	}

	createIndex, err := outboxtable.SuggestAuditIndex(ctx, conn, outbox)
	if err != nil {
		return err
	}
	if createIndex != "" {
		fs.Warn(fault.CodeTableAuditIndex, preflight.AsOwner("%s", createIndex),
			"table %s has no index on a sequence or a timestamptz that grows with time: the larger it gets, the later a gap is detected",
			outbox.Table)
	}

	return fs.checkEarlyDeletion(ctx, conn, outbox, comparison.Newest)
}

// checkEarlyDeletion warns if the row of an event that was just delivered is already gone.
func (fs *report) checkEarlyDeletion(ctx context.Context, conn *pg.Conn, outbox config.Outbox, newest receipt.Receipt) error {
	if newest.Mark.EventID == "" || time.Since(newest.StoredAt) > receipt.SyncPeriod {
		return nil
	}

	table, err := outboxtable.Describe(ctx, conn, outbox)
	if err != nil {
		return err
	}

	existing, err := table.Existing(ctx, conn, []string{newest.Mark.EventID})
	if err != nil {
		return err
	}

	if len(existing) == 0 {
		fs.Warn(fault.CodeTableRowsDeleted, outbox.Command("start --retention 1h")+" # instead of deleting rows in the application",
			"rows of %s are deleted immediately: their events cannot be recovered if the slot or the stream loses them",
			outbox.Table)
	}

	return nil
}
