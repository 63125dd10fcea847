package status

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// receiptOverdue is how long a message may be without a receipt while a leader is running.
const receiptOverdue = 15 * time.Second

// receiptState is what the tables outbox_source and outbox_receipt reveal.
type receiptState struct {
	report     receipt.LeaderReport
	comparison receipt.Comparison

	// debt counts the events that the leader has yet to publish from the table.
	debt receipt.Debt

	// failure explains why receipts cannot be read or written. It is empty if they can.
	failure string

	// auditFailure explains why the leader cannot audit the table. It is empty if it can.
	auditFailure string
}

// readSourceState reads the result of the last audit and the leader's report.
func (r *Reader) readSourceState(ctx context.Context, d *Document) error {
	for _, component := range []fault.Component{fault.ComponentTable, fault.ComponentSchema, fault.ComponentReceipt} {
		if d.findings.About(component).Fault() != nil {
			return nil //nolint:nilerr // The finding explains why the tables cannot be read.
		}
	}

	state, err := receipt.NewLedger(r.conn, r.Outbox).SourceState(ctx)
	if err != nil {
		return err
	}

	d.GapEvents = &state.GapEvents
	if state.GapEvents > 0 {
		d.findings.AddError(receipt.GapError(r.Outbox, state.GapEvents))
	}

	d.receipts.report = orZero(state.Leader)
	if d.Leader != nil {
		d.receipts.failure = d.receipts.report.ReceiptError
		d.receipts.auditFailure = d.receipts.report.AuditError
	}

	return r.readLedger(ctx, d)
}

// readLedger reads what is owed, and the incidents. A locked table is a finding, not a reason to hang.
func (r *Reader) readLedger(ctx context.Context, d *Document) error {
	err := r.withLedger(ctx, func(ledger receipt.Ledger) (err error) {
		if d.receipts.debt, err = ledger.Debt(ctx, receipt.Comparison{}); err != nil {
			return err
		}

		d.OwedEvents = new(d.receipts.debt.Requested + d.receipts.debt.Restored)
		d.Incidents, err = ledger.Incidents(ctx, cmp.Or(r.MaxIncidentIDs, receipt.FewIDs))

		return err
	})
	if pg.SQLState(err) != "" {
		d.receipts.failure = err.Error()

		return nil
	}

	d.findings.AddError(d.Incidents.Err(r.Outbox))

	return err
}

func (r *Reader) withLedger(ctx context.Context, read func(receipt.Ledger) error) error {
	return pgx.BeginFunc(ctx, r.conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "SET LOCAL lock_timeout = '2s'"); err != nil {
			return err
		}

		return read(receipt.NewLedger(tx, r.Outbox))
	})
}

// compareReceipts checks the stream against the receipts, as a leader would.
func (r *Reader) compareReceipts(ctx context.Context, d *Document) {
	canReadReceipts := d.postgresErr == nil && d.Incidents != nil
	canReadStream := d.natsErr == nil && orZero(d.Stream.Exists)
	if !canReadReceipts || !canReadStream {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()

	err := r.withLedger(ctx, func(ledger receipt.Ledger) (err error) {
		d.receipts.comparison, err = receipt.Compare(ctx, ledger, r.client.Reader(r.Stream))

		return err
	})

	switch {
	case pg.SQLState(err) != "":
		d.receipts.failure = err.Error()
	case err != nil:
		d.natsErr = err
	case d.receipts.failure == "":
		d.natsErr = r.findOverdueReceipt(ctx, d)
	}
}

// findOverdueReceipt detects a leader that publishes but cannot write to PostgreSQL at all, and
// therefore cannot report that either.
func (r *Reader) findOverdueReceipt(ctx context.Context, d *Document) error {
	receiptedSeq := d.receipts.comparison.Newest.Mark.Sequence

	hasSettledLeader := d.Leader != nil && d.At.Sub(orZero(d.leaderSince)) > receiptOverdue
	if !hasSettledLeader || orZero(d.LastEvent).Sequence <= receiptedSeq {
		return nil
	}

	oldest, err := r.client.Reader(r.Stream).Message(ctx, receiptedSeq+1)
	if err != nil {
		return err
	}
	if oldest == nil || oldest.Source != d.LastEvent.Source {
		oldest = d.LastEvent
	}

	if age := d.receipts.comparison.Stream.ServerTime.Sub(oldest.StoredAt); age > receiptOverdue {
		d.receipts.failure = fmt.Sprintf("message %d has had no receipt for %s", oldest.Sequence, FormatSeconds(age.Seconds()))
	}

	return nil
}
