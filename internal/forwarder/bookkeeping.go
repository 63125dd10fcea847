package forwarder

import (
	"context"
	"errors"
	"os"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

const (
	receiptInterval = time.Second
	receiptTimeout  = 10 * time.Second

	// reportRetryInterval is how often a state is reported again if that failed.
	reportRetryInterval = 2 * time.Second
)

// writeReceipts flushes the recorder periodically, and a last time once done is closed. A failed
// write is retried: in the meantime events are still published, but the slot does not advance.
func (f *Forwarder) writeReceipts(ctx context.Context, recorder *receipt.Recorder, queue *queue, done <-chan struct{}) error {
	defer f.status.setReceiptError(nil)

	ticker := time.NewTicker(receiptInterval)
	defer ticker.Stop()

	for isLast := false; !isLast; {
		select {
		case <-ticker.C:
		case <-recorder.Due():
		case <-done:
			isLast = true
		}

		flushCtx, cancel := context.WithTimeout(ctx, receiptTimeout)
		written, err := recorder.Flush(flushCtx, f.servers.ledger())

		// A former leader's last receipt may arrive after this session has compared the others.
		if isIdle := written == 0 && err == nil; isIdle && !isLast {
			err = recorder.Verify(flushCtx, f.servers.ledger())
		}
		cancel()

		if isLast || errors.Is(err, receipt.ErrConflict) {
			return err
		}

		f.status.setReceiptError(err)
		if written > 0 {
			queue.requestStatus()
		}
	}

	return nil
}

// reportState stores each change of state in PostgreSQL, a last time once done is closed. Only a
// process that has held the slot reports, and never while it is a standby.
func (f *Forwarder) reportState(ctx context.Context, done <-chan struct{}) {
	var reported receipt.LeaderReport

	for isLast := false; !isLast; {
		select {
		case <-f.status.changed:
		case <-time.After(reportRetryInterval):
		case <-done:
			isLast = true
		}

		status := f.Status()
		report := f.leaderReport(status)
		if status.WalsenderPID == 0 || report == reported {
			continue
		}

		reportCtx, cancel := context.WithTimeout(ctx, sqlTimeout)
		err := f.servers.ledger().ReportLeader(reportCtx, report, status.WalsenderPID)
		cancel()

		if err != nil {
			// The session reports problems with PostgreSQL itself.
			f.log.Debug("cannot report state", "error", err.Error())
			continue
		}

		reported = report
	}
}

func (f *Forwarder) leaderReport(status Status) receipt.LeaderReport {
	host, _ := os.Hostname() // The name is only displayed.

	report := receipt.LeaderReport{
		Host:         host,
		Slot:         f.cfg.Slot,
		Stream:       f.cfg.Stream,
		State:        string(status.State),
		Mode:         string(status.Mode),
		Since:        status.Since,
		ReceiptError: status.ReceiptError,
		AuditError:   status.AuditError,
	}

	if status.Fault != nil {
		report.Code = status.Fault.Code
		report.Reason, report.Hint = fault.Describe(status.Fault)
	}

	return report
}
