package forwarder

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// mayRecur reports whether a failure can happen again in a session that has started successfully. A
// successful start only disproves that a server is unreachable, or that the slot needs replacing.
//
// Say that NATS denies the subject of the next event. Each new session connects, acquires the slot
// and looks healthy until it gets to that event again, and two forwarders would take turns at that.
// To keep the status from flapping, such a failure remains the forwarder's state, and stays in the
// report that the leader stores in PostgreSQL. It is resolved once a leader has stored a message or a
// dead letter, or has read all WAL that preceded its session and found nothing to do.
func mayRecur(state State, code fault.Code) bool {
	endsWithNewSession := code.IsUnreachable() || code.NeedsNewSlot()

	return state == Failed || (state == Retrying && !endsWithNewSession)
}

// lastReportReadTimeout keeps a locked table from delaying a takeover.
const lastReportReadTimeout = time.Second

// InheritedReport returns a former leader's report if it has a failure that may recur, and otherwise
// the zero value. The failure applies to the new leader until that leader stores a report of its own.
func InheritedReport(former ledger.LeaderReport) ledger.LeaderReport {
	// A leader that has shut down reports a reason only if it was in the state Failed before.
	if former.Reason != "" && former.State != string(Retrying) {
		former.State = string(Failed)
	}

	if !mayRecur(State(former.State), former.Code) {
		return ledger.LeaderReport{}
	}

	return former
}

// IsUntried reports whether the forwarder has neither delivered nor failed since it was started or stood by.
func (s Status) IsUntried() bool {
	return s.State == Connecting || s.State == Standby
}

// hasUnresolvedFailure reports whether a leader has yet to get past a failure of its own, or one of its predecessor.
func (s Status) hasUnresolvedFailure() bool {
	if s.Fault != nil {
		return mayRecur(s.State, s.Fault.Code)
	}

	return s.IsUntried() && s.hasInheritedFailure
}

// lastReport returns the stored report. It only affects what is displayed, so an error yields the zero value.
func (d dependencies) lastReport(ctx context.Context) ledger.LeaderReport {
	ctx, cancel := context.WithTimeout(ctx, lastReportReadTimeout)
	defer cancel()

	report, _ := d.ledger.LastReport(ctx) // The report is only displayed.

	return report
}

// sharesFailure reports whether this process has an unresolved failure that the current leader, whose
// WAL sender is holderPID, has not got past either. This process must then not report a healthy
// Standby.
func (f *Forwarder) sharesFailure(ctx context.Context, holderPID uint32) bool {
	own := f.Status()

	hasFailed := own.Fault != nil && own.hasUnresolvedFailure()
	if !hasFailed || holderPID == own.WalsenderPID {
		return false
	}

	last := f.lastReport(ctx)

	isOwnReport := own.WalsenderPID != 0 && last.WalsenderPID == own.WalsenderPID
	hasSameCause := last.Reason != "" && last.Code == own.Fault.Code

	return isOwnReport || hasSameCause || last.State == string(Failed)
}
