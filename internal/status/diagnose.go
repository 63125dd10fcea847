package status

import (
	"cmp"
	"slices"
	"time"

	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

const (
	// backlogAge is the age above which an undelivered event counts as waiting rather than in transit.
	backlogAge = 2 * time.Second

	// uncountableLagBytes is the replication lag above which a backlog may be too large to count.
	uncountableLagBytes = 16 << 20
)

// Fault returns the error that the status command exits with: one that requires an operator if
// there is any, otherwise a transient error if waiting events are not being delivered.
func (d *Document) Fault() error {
	if failure := d.failure(); failure != nil && failure.Class != fault.Transient {
		return failure
	}
	if risk := d.risk(); risk != nil {
		return risk
	}
	if d.Delivering || d.isNothingWaiting() {
		return nil
	}

	return fault.NewTransient("not delivering: "+d.Reason, orZero(d.Verdict.Next).Command, nil)
}

// diagnose derives the state, reason, verdict and pipeline from the observations in the document.
// The cases are ordered by priority.
func (d *Document) diagnose() {
	failure := d.failure()
	risk := d.risk()
	local := orZero(d.Process).Forwarder
	isInTransition := local.State == forwarder.Connecting ||
		local.State == forwarder.Draining ||
		local.State == forwarder.Stopped

	d.Delivering = d.isDelivering(failure)
	d.State = stateOf(d.Delivering, failure)
	d.describePipeline()

	since := d.stateSince()

	switch {
	case failure != nil && d.Delivering:
		d.Reason = failure.Error()
		d.Verdict = d.standbyNotReadyVerdict(failure)

	case failure != nil:
		d.Reason = failure.Error()
		d.Verdict = d.failureVerdict(failure)
		d.markFailedStage(failure)

	case isInTransition:
		d.Verdict = neutralVerdict(local, sentences(string(local.State)))

	case risk != nil:
		d.Reason = risk.Error()
		d.Verdict = d.riskVerdict(risk)
		d.Pipeline[stagePostgres].Level = levelWarning
		since = nil // Nothing records when a risk arose.

	case d.Leader == nil && d.Process == nil:
		d.Reason = d.withLeaderReason("no forwarder holds the slot")
		d.Verdict = d.noForwarderVerdict()
		d.Pipeline[stageForwarder].Level = levelCritical

	case d.isStalled():
		d.Reason = d.withLeaderReason("the leader holds the slot, but no events reach the stream")
		d.Verdict = d.stalledVerdict()
		d.Pipeline[stageForwarder].Level = levelCritical

	case local.State == forwarder.Standby:
		d.Verdict = neutralVerdict(local, "Standing by. "+cmp.Or(orZero(d.Leader), "The leader")+" is delivering.")

	default:
		d.Verdict = d.deliveringVerdict(local)
	}

	d.Verdict.Since = since
}

func (d *Document) isDelivering(failure *fault.Error) bool {
	if d.Leader == nil || d.isStalled() {
		return false
	}

	// A standby forwarder's failure does not affect the leader.
	isStandby := d.Process != nil && !d.Process.Leads

	return failure == nil || isStandby
}

func stateOf(delivering bool, failure *fault.Error) string {
	if delivering {
		return stateStreaming
	}

	code := orZero(failure).Code
	switch code {
	case fault.CodeNotSetUp, fault.CodeOutboxRemoved,
		fault.CodeTableMissing, fault.CodeColumnMissing, fault.CodePublicationMissing, fault.CodeStreamMissing:
		return stateNotSetUp
	case fault.CodeSlotMissing:
		return stateSlotMissing
	case fault.CodeStreamRecreated:
		// This also needs recovery, but the slot is intact.
		return stateStopped
	default:
		if code.NeedsRecover() {
			return stateSlotLost
		}

		return stateStopped
	}
}

// stateSince returns the best estimate of when the current state began, or nil.
func (d *Document) stateSince() *time.Time {
	switch {
	case d.Process != nil:
		return &d.Process.Forwarder.Since
	case d.Delivering:
		return d.leaderSince
	case d.OldestSeconds != nil:
		age := time.Duration(*d.OldestSeconds * float64(time.Second))
		return new(d.At.Add(-age))
	default:
		return nil
	}
}

// failure returns the error that prevents delivery, or nil.
func (d *Document) failure() *fault.Error {
	// A forwarder's own error is more accurate than anything inferred from the servers.
	if d.Process != nil {
		return d.Process.Forwarder.Fault
	}

	blockingFindings := slices.DeleteFunc(slices.Clone(d.findings), d.isRisk)

	byPriority := []error{
		d.postgresErr,
		blockingFindings.Fault(),
		d.leaderFailure(),
		d.natsErr,
		d.receipts.comparison.Err(d.outbox),
	}
	for _, err := range byPriority {
		if err != nil {
			return fault.Classify(err)
		}
	}

	return nil
}

// risk returns a condition that requires an operator although delivery continues, or nil.
func (d *Document) risk() *fault.Error {
	for _, finding := range d.findings {
		if d.isRisk(finding) {
			return fault.NewOperator(finding.Code, finding.Message, finding.Fix, nil)
		}
	}

	if cause := d.receipts.failure; cause != "" {
		return fault.NewOperator(fault.CodeReceiptsFailing, "receipts cannot be written: "+cause, d.outbox.Command("check"), nil)
	}
	if cause := d.receipts.auditFailure; cause != "" {
		return fault.NewOperator(fault.CodeAuditFailing, "the audit cannot run: "+cause, d.outbox.Command("check"), nil)
	}

	return nil
}

func (d *Document) isRisk(finding preflight.Finding) bool {
	switch finding.Code {
	case fault.CodeGap, fault.CodeIncident, fault.CodeSlotUnreserved:
		return true
	case fault.CodeReceiptPrivileges:
		// A running leader keeps publishing without these privileges, but no forwarder can start.
		return d.Leader != nil
	default:
		return false
	}
}

// isStalled reports whether events are waiting although none has reached the stream recently.
func (d *Document) isStalled() bool {
	hasOverdueEvent := orZero(d.OldestSeconds) > rateWindow.Seconds()
	hasUncountedBacklog := d.Process == nil &&
		d.WaitingEvents == nil &&
		orZero(d.Slot.LagBytes) > uncountableLagBytes
	if !hasOverdueEvent && !hasUncountedBacklog {
		return false
	}

	sinceLastAck := d.At.Sub(orZero(d.Process).Forwarder.Events[0].StoredAt)
	sinceLastMessage := d.At.Sub(orZero(d.LastEvent).StoredAt)

	return orZero(d.EventsPerSecond) == 0 && min(sinceLastAck, sinceLastMessage) > rateWindow
}

func (d *Document) hasBacklog() bool {
	return orZero(d.OldestSeconds) > backlogAge.Seconds()
}

func (d *Document) isNothingWaiting() bool {
	if orZero(d.OwedEvents) > 0 || d.receipts.comparison.Outcome != receipt.Intact {
		return false
	}

	return d.WaitingEvents != nil && *d.WaitingEvents == 0
}

// isPostgresUnreachable reports whether PostgreSQL did not respond, lost the connection or is
// restarting.
func isPostgresUnreachable(failure *fault.Error) bool {
	mayBeOutage := failure.Class == fault.Transient &&
		stageOf(failure) == stagePostgres &&
		!failure.Code.NeedsRecover()
	if !mayBeOutage {
		return false
	}

	state := pg.SQLState(failure)

	return state == "" || pgerrcode.IsConnectionException(state) || pgerrcode.IsOperatorIntervention(state)
}
