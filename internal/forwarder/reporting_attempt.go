package forwarder

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// Say that NATS denies the subject of the next event. Each new session connects, acquires the slot and looks healthy,
// until it gets to that event again. With two forwarders, they also take turns.
//
// A failure therefore remains the state of its forwarder, and the stored report, until a leader has got past it. That
// is when it has stored a message or a dead letter, or has read all WAL that preceded its session and found nothing to do.

// lastReportReadTimeout keeps a locked table from delaying a takeover.
const lastReportReadTimeout = time.Second

// mayRecur reports whether a failure can still lie ahead of a session that has begun. An unreachable server cannot,
// nor can a slot that the forwarders replace.
func mayRecur(state State, code fault.Code) bool {
	endsWithNewSession := code.IsUnreachable() || code.NeedsNewSlot()

	return state == Failed || (state == Retrying && !endsWithNewSession)
}

// InheritedReport returns the failure in a former leader's report that applies to its successor, until that reports
// for itself. The result is zero if there is none.
func InheritedReport(former ledger.LeaderReport) ledger.LeaderReport {
	// Only a failure that needs an operator remains after a shutdown.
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

// facesFailure reports whether a leader has yet to get past a failure of its own, or one of its predecessor.
func (s Status) facesFailure() bool {
	if s.Fault != nil {
		return mayRecur(s.State, s.Fault.Code)
	}

	return s.IsUntried() && s.hasInheritedFailure
}

// lastReport returns the stored report. It only affects what is displayed, so an error yields the zero value.
func (d dependencies) lastReport(ctx context.Context) ledger.LeaderReport {
	ctx, cancel := context.WithTimeout(ctx, lastReportReadTimeout)
	defer cancel()

	report, _ := d.ledger.LastReport(ctx) // See above.

	return report
}

// sharesFailure reports whether this process has failed at something that the holder of the slot has yet to get past.
func (f *Forwarder) sharesFailure(ctx context.Context, holderPID uint32) bool {
	own := f.Status()

	hasFailed := own.Fault != nil && own.facesFailure()
	if !hasFailed || holderPID == own.WalsenderPID {
		return false
	}

	last := f.lastReport(ctx)

	isOwnReport := own.WalsenderPID != 0 && last.WalsenderPID == own.WalsenderPID
	hasSameCause := last.Reason != "" && last.Code == own.Fault.Code

	return isOwnReport || hasSameCause || last.State == string(Failed)
}

// isStreamLost reports whether a failure lasts until recover or accept has dealt with the stream.
func isStreamLost(cause *fault.Error) bool {
	return cause.Code == fault.CodeStreamMissing || cause.Code == fault.CodeStreamRecreated
}
