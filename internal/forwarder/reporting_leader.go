package forwarder

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

// reportRetryInterval is how often a failed state report is retried.
const reportRetryInterval = 2 * time.Second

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
	board         *statusBoard
	log           *slog.Logger

	// These are the last values that were stored.
	reported ledger.LeaderReport
	failover ledger.Failover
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
	notify(r.board.changed)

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
