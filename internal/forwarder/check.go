package forwarder

import (
	"context"
	"errors"
	"strings"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// ValidateOrigin fails if another database has filled the stream. It uses only cfg.Outbox and
// cfg.AcceptNewCluster, and examines the newest receipt and the messages after it, as a new session does. The
// server must have been identified after the comparison.
func ValidateOrigin(ctx context.Context, cfg *Config, server replication.Server, stream streamReader, c receipt.Comparison) error {
	origin, err := newOrigin(cfg, server)
	if err != nil {
		return err
	}

	newest := c.Valid
	if newest.Mark.Sequence > 0 {
		if err := origin.validateCluster(newest.Mark.SystemID); err != nil {
			return err
		}
	}

	status := c.Stream
	firstSequence := receipt.ScanStart(ctx, stream, status, newest.Mark.Sequence, newest.IdleAt)

	return stream.Scan(ctx, firstSequence, status.LastSequence, func(m *jsadmin.MessageInfo) error {
		systemID, sourceName, _ := strings.Cut(m.Source, "/")
		if sourceName != origin.outbox.Source {
			return nil
		}

		_, err := origin.validateMessage(m, systemID, origin.WALEndLSN)

		return err
	})
}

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
