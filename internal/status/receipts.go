package status

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

const (
	codeReceiptsFailing = "receipts-failing"
	codeAuditFailing    = "audit-failing"
	codeOtherTable      = "other-table"

	// receiptOverdue is how long a message may lack its receipt while a leader is running.
	receiptOverdue = 15 * time.Second
)

// receiptState is what the tables outbox_source and outbox_receipt reveal.
type receiptState struct {
	report     receipt.LeaderReport
	comparison receipt.Comparison

	// restoring means that events that the stream has lost have yet to be republished.
	restoring bool

	// failure says why receipts cannot be read or written. It is empty if they can.
	failure string

	// auditFailure says why the leader cannot audit the table. It is empty if it can.
	auditFailure string
}

// readSourceState reads the result of the last audit and the leader's report.
func (r *Reader) readSourceState(ctx context.Context, d *Document) error {
	for _, component := range []fault.Component{"table", "schema", "receipt"} {
		if d.findings.About(component).Fault() != nil {
			return nil //nolint:nilerr // The finding explains why the tables cannot be read.
		}
	}

	if r.DetectSource {
		source, err := receipt.NewLedger(r.conn, r.Outbox).SourceOfSlot(ctx, r.Slot)
		if err != nil {
			return err
		}
		r.Source = source
	}

	state, err := receipt.NewLedger(r.conn, r.Outbox).SourceState(ctx)
	if err != nil {
		return err
	}

	d.GapEvents = &state.GapEvents
	if state.GapEvents > 0 {
		d.findings.AddError(receipt.GapError(state.GapEvents))
	}

	d.receipts.report = value(state.Leader)
	if d.Leader != nil {
		d.receipts.failure = d.receipts.report.ReceiptError
		d.receipts.auditFailure = d.receipts.report.AuditError
	}

	return nil
}

// compareReceipts checks the stream against the receipts, as a leader would.
func (r *Reader) compareReceipts(ctx context.Context, d *Document) {
	serversRespond := d.postgresErr == nil && d.natsErr == nil
	if !serversRespond || d.GapEvents == nil || !value(d.Stream.Exists) {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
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

	hasSettledLeader := d.Leader != nil && d.At.Sub(value(d.leaderSince)) > receiptOverdue
	if !hasSettledLeader || value(d.LastEvent).Sequence <= receiptedSeq {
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
		d.receipts.failure = fmt.Sprintf("message %d has had no receipt for %s", oldest.Sequence, Span(age.Seconds()))
	}

	return nil
}

// leaderFailure returns the error that the leader stopped with. It ignores causes that status
// checks itself, because the report remains after they are fixed.
func (d *Document) leaderFailure() error {
	report := d.receipts.report
	if report.State != string(forwarder.Failed) {
		return nil
	}

	err := fault.NewOperator(report.Code, "the leader on "+report.Host+" has stopped: "+report.Reason, report.Hint, nil)

	checked := []string{"server-", "table-", "schema-", "receipt-", "dead-letter-", "publication-", "slot-", "stream-missing", "stream-unusable"}
	isChecked := slices.ContainsFunc(checked, func(prefix string) bool { return strings.HasPrefix(string(report.Code), prefix) })
	if isChecked || fault.NeedsRecover(err) {
		return nil
	}

	return err
}

// withLeaderReason appends the transient error that the leader reported last, if any.
func (d *Document) withLeaderReason(reason string) string {
	report := d.receipts.report
	if report.State != string(forwarder.Retrying) {
		return reason
	}

	return reason + "; " + report.Host + " last reported: " + report.Reason
}

// otherTable returns an error if the leader evidently forwards another table than the one named.
func (d *Document) otherTable() error {
	isUnpublished := d.findings.Has("table-missing") || d.findings.Has("publication-table")
	if d.Leader == nil || !isUnpublished {
		return nil
	}

	for _, table := range d.Publication.Tables {
		name, err := config.ParseTableName(table)
		if err == nil && slices.Contains(d.Publication.Tables, name.Replay().String()) {
			message := fmt.Sprintf("the forwarder on %s holds slot %s for table %s, not for the one in --table", *d.Leader, d.Slot.Name, table)

			return fault.NewOperator(codeOtherTable, message, "outbox-cdc status --table '"+table+"'", nil)
		}
	}

	return nil
}
