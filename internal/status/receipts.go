package status

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/check"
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

	// restoring means that events that the stream has lost have yet to be republished.
	restoring bool

	// failure explains why receipts cannot be read or written. It is empty if they can.
	failure string

	// auditFailure explains why the leader cannot audit the table. It is empty if it can.
	auditFailure string
}

// readSourceState reads the result of the last audit and the leader's report.
func (r *Reader) readSourceState(ctx context.Context, d *Document) error {
	// The forwarder's own tables do not depend on the mapped columns.
	findings := slices.DeleteFunc(slices.Clone(d.findings), func(f check.Finding) bool { return f.Code == fault.CodeTableColumn })

	for _, component := range []fault.Component{fault.ComponentTable, fault.ComponentSchema, fault.ComponentReceipt} {
		if findings.About(component).Fault() != nil {
			return nil //nolint:nilerr // The finding explains why the tables cannot be read.
		}
	}

	outbox, err := receipt.ResolveSource(ctx, r.conn, r.Outbox)
	if err != nil {
		return err
	}
	r.Source = outbox.Source

	state, err := receipt.NewLedger(r.conn, r.Outbox).SourceState(ctx)
	if err != nil {
		return err
	}

	d.GapEvents = &state.GapEvents
	if state.GapEvents > 0 {
		d.findings.AddError(receipt.GapError(state.GapEvents))
	}

	d.receipts.report = orZero(state.Leader)
	if d.Leader != nil {
		d.receipts.failure = d.receipts.report.ReceiptError
		d.receipts.auditFailure = d.receipts.report.AuditError
	}

	return nil
}

// compareReceipts checks the stream against the receipts, as a leader would.
func (r *Reader) compareReceipts(ctx context.Context, d *Document) {
	canReadReceipts := d.postgresErr == nil && d.GapEvents != nil
	canReadStream := d.natsErr == nil && orZero(d.Stream.Exists)
	if !canReadReceipts || !canReadStream {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()

	err := pgx.BeginFunc(ctx, r.conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "SET LOCAL lock_timeout = '2s'"); err != nil {
			return err
		}

		ledger := receipt.NewLedger(tx, r.Outbox)

		lastVoid, err := ledger.LastVoid(ctx)
		if err != nil {
			return err
		}
		d.receipts.restoring = lastVoid != decode.Position{}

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
