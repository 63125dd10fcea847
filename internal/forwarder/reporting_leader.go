package forwarder

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

const (
	receiptInterval = time.Second
	receiptTimeout  = 10 * time.Second

	// While it has nothing to write, the leader reads the end of the ledger at the first interval if the WAL has
	// grown, and otherwise at the second: a commit that waits for a standby server becomes visible later.
	headInterval     = 2 * time.Second
	idleHeadInterval = 5 * time.Second

	// reportRetryInterval is how often a failed state report is retried.
	reportRetryInterval = 2 * time.Second
)

// receiptWriter stores the receipts that the publisher records, so that publishing does not wait
// for PostgreSQL.
type receiptWriter struct {
	recorder *ledger.Recorder
	ledger   receiptLog
	feedback *feedback
	status   *statusTracker

	// onHead is called with the end of the ledger after each flush.
	onHead func(ledger.Head)

	// headReadAt is when the end of the ledger was last read, and headLSN how far the slot had got by then.
	headReadAt time.Time
	headLSN    pglogrepl.LSN

	// login is needed here because the replication connection outlives a change of password.
	login loginWatch
}

// run flushes the recorder periodically, and a last time once done is closed. A failed write is
// retried: in the meantime events are still published, but the slot does not advance.
func (w *receiptWriter) run(ctx context.Context, done <-chan struct{}) error {
	defer w.status.setReceiptError(nil)

	ticker := time.NewTicker(receiptInterval)
	defer ticker.Stop()

	for {
		select {
		case <-ticker.C:
		case <-w.recorder.Due():
		case <-done:
			_, err := w.flush(ctx)
			return err
		}

		written, err := w.flush(ctx)
		if written > 0 {
			w.feedback.requestSend()
		}

		if err == nil && written == 0 && !w.isHeadDue() {
			continue
		}

		if err == nil {
			err = w.readHead(ctx)
		}
		if errors.Is(err, ledger.ErrConflict) {
			return err
		}

		w.status.setReceiptError(err)

		if err := w.login.observe(err); err != nil {
			return err
		}
	}
}

func (w *receiptWriter) flush(ctx context.Context) (written int, err error) {
	ctx, cancel := context.WithTimeout(ctx, receiptTimeout)
	defer cancel()

	return w.recorder.Flush(ctx, w.ledger)
}

func (w *receiptWriter) isHeadDue() bool {
	// The ticks are not exact.
	elapsed := time.Since(w.headReadAt).Round(receiptInterval)
	hasWALGrown := w.feedback.confirmableLSN() != w.headLSN

	return elapsed >= idleHeadInterval || (hasWALGrown && elapsed >= headInterval)
}

// readHead notices requests. It also detects a former leader's last receipt, which may be committed after this
// session has compared the others with the stream.
func (w *receiptWriter) readHead(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, receiptTimeout)
	defer cancel()

	readAt := time.Now()
	lsn := w.feedback.confirmableLSN()

	head, err := w.ledger.Head(ctx)
	if err != nil {
		return err
	}

	w.headReadAt = readAt
	w.headLSN = lsn

	w.onHead(head)

	return w.recorder.Verify(head)
}

// confirmation is how far one hold on the slot has advanced it.
type confirmation struct {
	session ledger.Session
	lsn     pglogrepl.LSN
}

// confirmations carries them to the state reporter, so that the end of a session does not wait for PostgreSQL.
// If one is not recorded, the next session merely suspects an interruption.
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
	prunes        bool
	status        *statusTracker
	log           *slog.Logger

	// These are the last values that were stored.
	reported ledger.LeaderReport
	failover ledger.Failover
}

// run reports each change of state, and a last time once done is closed.
func (r *stateReporter) run(ctx context.Context, done <-chan struct{}) {
	for {
		select {
		case <-r.status.unreported:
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

	status := r.status.snapshot()

	// The session already reports problems with PostgreSQL.
	if err := r.reportFailover(ctx, status.Failover); err != nil {
		r.log.Debug("cannot record the failover", "error", err.Error())

		// The new state would hide the failover from a later process.
		return
	}

	if err := r.reportLeader(ctx, status); err != nil {
		r.log.Debug("cannot report state", "error", err.Error())
	}
}

func (r *stateReporter) reportFailover(ctx context.Context, failover ledger.Failover) error {
	if failover == r.failover {
		return nil
	}

	if err := r.ledger.RecordFailover(ctx, failover); err != nil {
		return err
	}

	r.failover = failover
	notify(r.status.changed)

	return nil
}

func (r *stateReporter) reportLeader(ctx context.Context, status Status) error {
	report := status.Report(r.host, r.slot)
	report.Prunes = r.prunes

	wasLastLeader := status.WalsenderPID != 0
	if !wasLastLeader || report == r.reported {
		return nil
	}

	if err := r.ledger.ReportLeader(ctx, report, status.WalsenderPID); err != nil {
		return err
	}

	r.reported = report

	return nil
}

// ApplicationName returns the application_name by which the status finds the connections of this process.
func ApplicationName(slot string) string {
	host, _ := os.Hostname() // The name is only displayed.

	return replication.ApplicationName(slot, fmt.Sprintf("%s[%d]", host, os.Getpid()))
}

// processName returns the name of this process as "host[pid]", shortened as it is in the
// application_name, so that logs and status agree.
func processName(slot string) string {
	return strings.TrimPrefix(ApplicationName(slot), replication.ApplicationName(slot, ""))
}
