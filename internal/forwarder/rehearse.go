package forwarder

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// Rehearse writes to each table that a leader writes to, so that check finds a trigger or constraint
// that would make it fail. The caller must roll back tx, a transaction of conn.
func Rehearse(ctx context.Context, conn *pg.Conn, tx pgx.Tx, outbox definition.Outbox) error {
	outbox = outbox.StandIn()

	if err := rehearseReceipts(ctx, tx, outbox); err != nil {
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

func rehearseReceipts(ctx context.Context, tx pgx.Tx, outbox definition.Outbox) error {
	receipts := ledger.New(tx, outbox)
	first := ledger.Receipt{Number: 1, Events: []ledger.Event{{ID: outbox.Source}}}

	if err := receipts.Log.Append(ctx, first); err != nil {
		return err
	}
	if err := receipts.Log.Rewind(ctx, ledger.Continuity{Newest: first}, ledger.Owed); err != nil {
		return err
	}
	if err := receipts.Source.SaveAudit(ctx, ledger.SourceState{Phase: ledger.PhaseNew}); err != nil {
		return err
	}

	return receipts.Reports.ReportLeader(ctx, ledger.LeaderReport{})
}
