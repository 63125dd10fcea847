package status

import (
	"cmp"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

const (
	// backlogAge is the age above which an undelivered event counts as waiting rather than in transit.
	backlogAge = 2 * time.Second

	// stallAfter is how long events may wait without any sign of progress. A WAL sender that is decoding gets longer,
	// because some of its work shows no such sign.
	stallAfter         = 20 * time.Second
	decodingStallAfter = 40 * time.Second

	// newLeaderGrace is how long a leader is not blamed for the time before it had the slot.
	newLeaderGrace = 5 * time.Second

	// receiptOverdue is how long a message may be without a receipt while a leader is running.
	receiptOverdue = 15 * time.Second
)

// evidence is what the rules decide on. It gives them one view of the leader, whether that is this process or another.
type evidence struct {
	Snapshot

	now time.Time

	// own is the zero value outside a forwarder.
	own Process

	// leader is the name of the forwarder that holds the slot, or "".
	leader string

	// report comes from the leader or, if there is none, from a forwarder that has failed. It may be zero.
	report ledger.LeaderReport

	// ownPrivilegeErr is set if this role cannot read the state schema, and the leader has another.
	ownPrivilegeErr error

	flow Flow
}

func newEvidence(now time.Time, s Snapshot, process *Process) *evidence {
	e := &evidence{Snapshot: s, now: now, own: orZero(process), leader: orZero(s.Activity.Leader()).Forwarder}
	local := e.own.Forwarder

	holdsSlot := e.leader != "" && uint32(orZero(s.Activity.Slot.ActivePID)) == local.WalsenderPID
	e.own.Leads = holdsSlot || local.State == forwarder.Streaming

	if e.own.Leads {
		e.leader = e.own.Host
	}

	if e.own.Leads || (e.leader == "" && local.Fault != nil) {
		e.report = local.Report(e.own.Host, s.Outbox.Slot)

		// That was derived from an earlier snapshot.
		e.report.Progress = ledger.Progress{}
	} else if stored := s.storedReport(); e.isCurrent(stored) {
		e.report = stored
	}

	// What this role may not do says nothing about a leader that has another one.
	if leader := s.Activity.Leader(); leader != nil && leader.Role != s.Server.Role {
		e.Findings = s.Findings.ForAnotherRole()

		if s.Ledger == nil && s.Findings.Has(fault.CodeSchemaPrivileges) {
			e.ownPrivilegeErr = fmt.Errorf("role %s cannot read the tables in schema %s", s.Server.Role, s.Outbox.StateSchema)
		}
	}

	e.flow = e.measureFlow()

	return e
}

// isOwnProblem reports whether an error keeps a command from reading a server, but says nothing about the
// forwarders: they may have the right password, for instance.
func (e *evidence) isOwnProblem(err error) bool {
	if isForwarder := e.own.Forwarder.State != ""; err == nil || isForwarder {
		return false
	}

	cause := fault.Classify(err)
	if cause.Class == fault.Usage || cause.Code.IsUnreachable() {
		return false
	}

	switch cause.Code {
	case fault.CodePostgres, fault.CodePostgresLogin, fault.CodePooler, fault.CodeSchemaPrivileges:
		return true
	default:
		return cause.Class == fault.Transient || cause.Code.Component() == fault.ComponentNATS
	}
}

// isCurrent reports whether a stored report still applies.
func (e *evidence) isCurrent(report ledger.LeaderReport) bool {
	switch {
	case e.leader != "":
		return report.Host == e.leader
	case report.Code == fault.CodeSlotUndecodable:
		// A count of the backlog may give up before it reaches the failure.
		return e.Activity.IsConnected(report.Host)
	case report.State == string(forwarder.Failed):
		// It remains after the process has exited, and after the cause has been fixed.
		return !isObservable(report.Code)
	default:
		return report.State == string(forwarder.Retrying) && e.Activity.IsConnected(report.Host)
	}
}

// isObservable reports whether a snapshot shows failures of this kind without a report.
func isObservable(code fault.Code) bool {
	switch code.Component() {
	case fault.ComponentNone, fault.ComponentNATS:
		return false
	case fault.ComponentStream:
		return code == fault.CodeStreamMissing || code == fault.CodeStreamUnusable || code == fault.CodeStreamRecreated
	default:
		// A slot that cannot be decoded shows only in a count, and is repaired without a new report.
		return true
	}
}

func (e *evidence) measureFlow() Flow {
	flow := Flow{EventsPerSecond: e.EventsPerSecond}

	if backlog := e.Backlog; backlog != nil {
		flow.WaitingEvents = &backlog.Events
		flow.WaitingMore = backlog.More
		flow.OldestSeconds = backlog.OldestSeconds

		if drainRate := orZero(e.EventsPerSecond) - backlog.PerSecond; drainRate > 0 && backlog.Events > 0 && !backlog.More {
			flow.CatchUpSeconds = new(float64(backlog.Events) / drainRate)
		}
	}

	// A forwarder knows of an event as soon as it has received it.
	if local := e.own.Forwarder; !local.Oldest.IsZero() {
		flow.OldestSeconds = new(max(0, e.now.Sub(local.Oldest).Seconds()))

		if flow.WaitingEvents != nil && *flow.WaitingEvents == 0 {
			flow.WaitingEvents = new(max(1, int64(local.InFlight)))
			flow.WaitingMore = *flow.OldestSeconds > backlogAge.Seconds()
		}
	}

	return flow
}

// isHealthy reports whether this process is streaming or could take over. A server that it fails to observe is
// then not known to be down.
func (e *evidence) isHealthy() bool {
	return e.own.Forwarder.State == forwarder.Streaming || e.own.Forwarder.State == forwarder.Standby
}

// isFailingStandby reports whether this process has a problem while another one holds the slot.
func (e *evidence) isFailingStandby() bool {
	return e.own.Forwarder.Fault != nil && e.leader != "" && !e.own.Leads
}

// failure returns the error that prevents delivery, or nil.
func (e *evidence) failure() *fault.Error {
	postgresErr := e.PostgresErr
	natsErr := e.NATSErr
	if e.isHealthy() || e.isOwnProblem(postgresErr) {
		postgresErr = nil
	}
	if e.isHealthy() || e.isFailingStandby() || e.isOwnProblem(natsErr) {
		natsErr = nil
	}

	var streamErr error
	if e.Stream != nil {
		streamErr = e.Outbox.CompleteHint(e.Stream.Validate(e.Outbox.Subject))
	}

	// A slot cannot be replaced without the stream.
	setupErr := e.Findings.For(e.operation()).Fault()
	if fault.NeedsNewSlot(setupErr) && streamErr != nil {
		setupErr = nil
	}

	byPriority := []error{
		postgresErr,
		setupErr,
		streamErr,
		e.reportedFailure(forwarder.Failed),
		e.BacklogErr,
		natsErr,
		e.Continuity.Err(e.Outbox),
		e.reportedFailure(forwarder.Retrying),
	}

	if err := cmp.Or(byPriority...); err != nil {
		return fault.Classify(err)
	}

	return nil
}

// operation returns what has to work for events to be delivered.
func (e *evidence) operation() rules.Operations {
	if e.leader != "" {
		return rules.Publish
	}

	return rules.Start
}

// reportedFailure returns the error in the report if that has the given state.
func (e *evidence) reportedFailure(state forwarder.State) error {
	report := e.report

	switch {
	case report.State != string(state):
		return nil
	case state == forwarder.Failed:
		return fault.NewOperator(report.Code, "the forwarder on "+report.Host+" has stopped delivering: "+report.Reason, report.Hint, nil)
	}

	failure := &fault.Error{Class: fault.Transient, Code: report.Code, Hint: report.Hint}
	failure.What = "the forwarder on " + report.Host + " is retrying: " + report.Reason

	// Whatever else keeps a forwarder retrying is one condition.
	hasOwnVerdict := report.Code.IsUnreachable() || report.Code.NeedsNewSlot() ||
		report.Code == fault.CodeSlotUndecodable || report.Code == fault.CodeStreamRolledBack
	if !hasOwnVerdict {
		failure.Code = fault.CodeStalled
	}

	return failure
}

// progress returns what the snapshot shows of a leader's progress, or else what that leader has reported.
func (e *evidence) progress() ledger.Progress {
	if e.leader == "" {
		return ledger.Progress{}
	}

	isDecoding := e.Sender.State == slot.SenderDecoding
	if e.Sender.State == slot.SenderUnknown {
		isDecoding = e.report.Progress.IsDecoding
	}

	limit := stallAfter
	if isDecoding {
		limit = decodingStallAfter
	}

	// Only the leader can tell whether a WAL sender that this role cannot see is making progress.
	isHidden := isDecoding && e.Sender.State == slot.SenderUnknown

	switch {
	case !e.mayHaveBacklog():
		return ledger.Progress{}
	case e.isStillFor(limit) && !isHidden:
		return ledger.Progress{Stall: e.describeStall()}
	default:
		return ledger.Progress{IsDecoding: isDecoding, Stall: e.report.Progress.Stall}
	}
}

// isStillFor reports whether the leader has shown no sign of progress for a duration.
func (e *evidence) isStillFor(duration time.Duration) bool {
	if e.PostgresErr == nil {
		return e.StillFor >= duration && (e.leaderAge() >= newLeaderGrace || e.IsRestarting)
	}

	// The leader is this process. It cannot see whether events wait, so only publishing them shows that none do.
	local := e.own.Forwarder

	return min(e.StillFor, e.now.Sub(local.Since), e.now.Sub(local.Events[0].StoredAt)) >= duration
}

func (e *evidence) describeStall() string {
	switch {
	case e.PostgresErr != nil:
		return "no events reach the stream, and the leader cannot query PostgreSQL: " + e.PostgresErr.Error()
	case e.Sender.State == slot.SenderAwaitsStandby:
		return "PostgreSQL holds events back until the standby servers in synchronized_standby_slots have them"
	case e.Sender.State == slot.SenderAwaitsLock:
		return "the WAL sender waits for a lock on a system catalog"
	case e.IsRestarting:
		return "one session after another ends before any event reaches the stream"
	case e.Sender.State == slot.SenderDecoding:
		return "the WAL sender is not waiting for anything, but shows no sign of progress"
	case e.receiptFailure() != "":
		return "receipts cannot be written: " + e.receiptFailure()
	case e.owedEvents() > 0:
		return "the leader holds the slot, but the owed events do not reach the stream"
	default:
		return "the leader holds the slot, but no events reach the stream"
	}
}

// mayHaveBacklog reports whether events are owed or have waited too long, or whether that cannot be ruled out.
func (e *evidence) mayHaveBacklog() bool {
	return e.owedEvents() > 0 || e.flow.WaitingEvents == nil || orZero(e.flow.OldestSeconds) > backlogAge.Seconds()
}

// mayHaveMissedRows reports whether the slot may have missed rows, even if no leader has noticed that yet.
func (e *evidence) mayHaveMissedRows() bool {
	summary := orZero(e.Ledger)

	isPublicationChanged := summary.Publication != "" && e.SetupErr == nil && summary.Publication != e.Fingerprint.Publication

	return summary.IsInterrupted || isPublicationChanged
}

// receiptFailure says why the leader cannot read or write summary. It is empty if it can, or if there is none.
func (e *evidence) receiptFailure() string {
	switch {
	case e.leader == "":
		return ""
	case e.report.ReceiptError != "":
		return e.report.ReceiptError
	}

	// A leader that cannot write to PostgreSQL at all cannot report that either.
	if age := e.messageAge(e.Unreceipted); e.Unreceipted != nil && min(age, e.leaderAge()) > receiptOverdue {
		return fmt.Sprintf("message %d has had no receipt for more than %s", e.Unreceipted.Sequence, receiptOverdue)
	}

	return ""
}

// risk returns a condition that requires an operator although delivery may continue, or nil.
func (e *evidence) risk() *fault.Error {
	summary := orZero(e.Ledger)
	check := e.Outbox.Command("check")

	for _, finding := range e.Findings {
		if finding.Code == fault.CodeSlotUnreserved {
			return fault.Classify(finding.Fault())
		}
		if finding.Code == fault.CodeReceiptPrivileges && e.leader != "" {
			return fault.NewOperator(fault.CodeReceiptsFailing, finding.Message, finding.Fix, nil)
		}
	}

	// Whatever stalls delivery, such as a lock, usually holds up the audit too.
	isAuditFailing := e.leader != "" && e.report.AuditError != "" && e.progress().Stall == ""

	switch {
	case summary.GapEvents > 0:
		return fault.Classify(ledger.GapError(e.Outbox, summary.GapEvents))
	case e.receiptFailure() != "":
		return fault.NewOperator(fault.CodeReceiptsFailing, "receipts cannot be written: "+e.receiptFailure(), check, nil)
	case isAuditFailing:
		return fault.NewOperator(fault.CodeAuditFailing, "the audit keeps failing: "+e.report.AuditError, cmp.Or(e.report.AuditHint, check), nil)
	case len(summary.Incidents) > 0:
		// This comes last, because it may stay open for days and has a metric of its own.
		return fault.Classify(summary.Incidents.Err(e.Outbox))
	default:
		return nil
	}
}
