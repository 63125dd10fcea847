package forwarder

import (
	"context"
	"log/slog"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// The status command may run on any machine, and has no connection to the leader. So the leader keeps
// its state in PostgreSQL. A goroutine of its own writes it, so that delivery never waits for a
// report.

// reportRetryInterval is how often a failed state report is retried.
const reportRetryInterval = 2 * time.Second

// confirmation is how far one hold on the slot has advanced it.
type confirmation struct {
	session ledger.SlotHold
	lsn     pglogrepl.LSN
}

// confirmations carries them to the state reporter, so that the end of a session does not wait for
// PostgreSQL. The record tells the next session that a forwarder has advanced the slot, rather than
// an operator. If one is dropped, that session merely suspects an interruption.
type confirmations chan confirmation

func (c confirmations) report(o origin, confirmedLSN pglogrepl.LSN) {
	select {
	case c <- confirmation{session: o.session(), lsn: confirmedLSN}:
	default:
	}
}

// stateReporter stores the leader's state in PostgreSQL, where the status command can read it from
// any machine.
type stateReporter struct {
	ledger        leaderLog
	confirmations confirmations
	host          string
	slot          string
	options       ledger.LeaderOptions
	board         *statusBoard
	failover      *failoverSummary
	log           *slog.Logger

	// reported is the last report that was stored.
	reported ledger.LeaderReport
}

// run reports each change of state, and a last time once done is closed.
func (r *stateReporter) run(ctx context.Context, done <-chan struct{}) {
	for {
		select {
		case <-r.board.unreported:
		case <-time.After(reportRetryInterval):
		case c := <-r.confirmations:
			r.recordConfirmed(ctx, c)
		case <-done:
			for len(r.confirmations) > 0 {
				r.recordConfirmed(ctx, <-r.confirmations)
			}

			r.report(ctx)

			return
		}

		r.report(ctx)
	}
}

func (r *stateReporter) recordConfirmed(ctx context.Context, c confirmation) {
	ctx, cancel := context.WithTimeout(ctx, sqlTimeout)
	defer cancel()

	if err := r.ledger.Release(ctx, c.session, c.lsn); err != nil {
		r.log.Debug("cannot record the confirmed LSN", "error", err.Error())
	}
}

func (r *stateReporter) report(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, sqlTimeout)
	defer cancel()

	status := r.board.snapshot()

	// The session already reports problems with PostgreSQL.
	if err := r.reportFailover(ctx); err != nil {
		r.log.Debug("cannot record the failover", "error", err.Error())

		// A later process detects a failover by comparing its server with the primary in the last
		// report. A report that names the new primary must therefore wait until the failover is
		// recorded.
		return
	}

	if err := r.reportLeader(ctx, status); err != nil {
		r.log.Debug("cannot report state", "error", err.Error())
	}
}

// reportFailover adds what this process knows to the record of a failover in progress, and learns the rest.
func (r *stateReporter) reportFailover(ctx context.Context) error {
	own, isPending := r.failover.findings()
	if !isPending {
		return nil
	}

	combined, err := r.ledger.RecordFailover(ctx, own)
	if err != nil {
		return err
	}

	r.failover.conclude(combined)
	notify(r.board.changed)

	return nil
}

func (r *stateReporter) reportLeader(ctx context.Context, status Status) error {
	report := status.Report(r.host, r.slot)
	report.LeaderOptions = r.options

	wasLastLeader := status.WalsenderPID != 0
	if !wasLastLeader || report == r.reported {
		return nil
	}

	// The report of the former leader stands until this one has something to say.
	hasNews := status.Progress != ledger.Progress{} && !status.facesFailure()
	if status.IsUntried() && !hasNews {
		return nil
	}

	if err := r.ledger.ReportLeader(ctx, report); err != nil {
		return err
	}

	r.reported = report

	return nil
}

// ReportRetention adds the outcome of an attempt to prune to the leader's report. It does not affect delivery.
func (f *Forwarder) ReportRetention(err error) {
	var failure ledger.RetentionFailure
	if err != nil {
		failure.Reason, failure.Hint = fault.Describe(rules.Classify(err), "remove the cause; the leader then resumes pruning automatically")
	}

	f.report.board.update(func(s *Status) { s.RetentionFailure = failure })
}

// Report returns the status in the form in which a leader stores it.
func (s Status) Report(host, slot string) ledger.LeaderReport {
	// Stopping a forwarder does not fix what it has failed at.
	if previous := s.previousChange(); previous.State == Failed && (s.State == Draining || s.State == Stopped) {
		s.Fault = previous.Fault
	}

	report := ledger.LeaderReport{
		Host:         host,
		Slot:         slot,
		State:        string(s.State),
		Since:        s.Since,
		WalsenderPID: s.WalsenderPID,
		Primary:      s.Primary,
		Mode:         string(s.Mode),
		ReceiptError: s.ReceiptError,
		AuditError:   s.AuditError,
		AuditHint:    s.AuditHint,
		Progress:     s.Progress,

		RetentionFailure:       s.RetentionFailure,
		WaitingForStandbySince: s.WaitingForStandbySince,
	}

	if s.Fault != nil {
		report.Code = s.Fault.Code
		report.Reason = s.Fault.Error()
		report.Hint = s.Fault.Hint
	}

	return report
}

// previousChange returns the change before the current state, or before the shutdown. It is zero if there is none.
func (s Status) previousChange() Change {
	for _, change := range s.Earlier {
		if change.State != Draining {
			return change
		}
	}

	return Change{}
}
