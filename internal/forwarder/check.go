package forwarder

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// Rehearse writes to each table that a leader writes to. The caller must roll back tx, a transaction of conn.
func Rehearse(ctx context.Context, conn *pg.Conn, tx pgx.Tx, outbox config.Outbox) error {
	outbox = outbox.StandIn()

	if err := rehearseReceipts(ctx, receipt.NewLedger(tx, outbox)); err != nil {
		return err
	}

	if _, _, err := deadletter.PositionsFrom(ctx, conn, outbox, outbox.Source, 0); err != nil {
		return err
	}

	// The statement is executed, but stores nothing without the slot. No dead letter ID is used up.
	batch := deadletter.Batch{Source: outbox.Source, Entries: []deadletter.Entry{{Event: &decode.Event{}}}}

	_, err := deadletter.Store(ctx, conn, outbox, batch)
	if errors.Is(err, deadletter.ErrNotLeader) {
		return nil
	}

	return err
}

func rehearseReceipts(ctx context.Context, ledger receipt.Ledger) error {
	first := receipt.Receipt{Number: 1, Events: []receipt.Event{{ID: ledger.Source}}}

	if err := ledger.Append(ctx, first); err != nil {
		return err
	}
	if err := ledger.Rewind(ctx, receipt.Comparison{Newest: first}, receipt.Owed); err != nil {
		return err
	}
	if err := ledger.SaveAudit(ctx, receipt.SourceState{Phase: receipt.PhaseNew}); err != nil {
		return err
	}

	return ledger.ReportLeader(ctx, receipt.LeaderReport{}, 0)
}
