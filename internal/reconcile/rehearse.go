package reconcile

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// Rehearse runs the statements with which [Recover] closes a gap, on a few rows of the table. The caller
// must roll the transaction back. Rehearse touches no slot, and blocks neither writers nor another recovery.
func Rehearse(ctx context.Context, conn *pg.Conn, _ pgx.Tx, outbox config.Outbox) error {
	const sampleSize = 10

	if err := preflight.Recoverable(ctx, conn, outbox); err != nil {
		return err
	}

	// The stand-in has no receipts, so every row of the sample belongs to its gap.
	c, err := newComparison(ctx, conn, outbox.StandIn(), new(progress.Reporter))
	if err != nil {
		return err
	}
	if err := c.beginExclusive(ctx); err != nil {
		return err
	}
	if _, err := c.writeBarrier(ctx); err != nil {
		return err
	}

	for page, err := range c.table.Walk(ctx, conn, c.table.WholeTable(), everyRow) {
		if err != nil {
			return err
		}
		if err := c.candidates.add(ctx, found, page.EventIDs[:min(len(page.EventIDs), sampleSize)]); err != nil {
			return err
		}

		break
	}

	if err := c.narrowToGap(ctx); err != nil {
		return err
	}

	// Each kind of record is written, even if the table is empty.
	if err := c.candidates.add(ctx, found, []string{c.outbox.Source}); err != nil {
		return err
	}

	d := oweAll(receipt.ReasonRecover)
	d.report = d.owe

	if err := c.record(ctx, d); err != nil {
		return err
	}

	return c.ledger.SaveDecision(ctx, receipt.PhaseReady, c.fingerprint.RowIdentity)
}
