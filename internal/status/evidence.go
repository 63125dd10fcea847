package status

import (
	"cmp"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// evidence is what the verdicts are decided on. It gives them one view of the leader, whether that is
// this process, whose state is at hand, or another, which is known by the report that it stores in
// the ledger.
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

		// The monitor has derived the forwarder's progress from an earlier snapshot. As evidence, it
		// would keep a stall alive that is over.
		e.report.Progress = ledger.Progress{}
	} else if stored := s.storedReport(); e.isCurrent(stored) {
		e.report = stored
	}

	// A new leader has yet to get past the failure of the former one.
	isUntried := e.report.State == "" || (e.own.Leads && local.IsUntried())
	if e.leader != "" && isUntried {
		e.report = cmp.Or(forwarder.InheritedReport(s.storedReport()), e.report)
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

// isCurrent reports whether a stored report still applies.
func (e *evidence) isCurrent(report ledger.LeaderReport) bool {
	switch {
	case e.leader != "":
		return report.Host == e.leader
	case report.Code == fault.CodeSlotUndecodable:
		// A count of the backlog may give up before it reaches the failure.
		return e.Activity.IsConnected(report.Host)
	case report.Code == fault.CodeStandbyPrivileges, report.Code == fault.CodeStandbyMatchesForwarder:
		// These depend on the options of that process.
		return e.Activity.IsConnected(report.Host)
	case report.State == string(forwarder.Failed):
		// It remains after the process has exited, and after the cause has been fixed. A running one keeps it up to date.
		return e.Activity.IsConnected(report.Host) || !isObservable(report.Code)
	default:
		return report.State == string(forwarder.Retrying) && e.Activity.IsConnected(report.Host)
	}
}

// isObservable reports whether a snapshot shows failures of this kind without a report. A missing
// stream is one: if the snapshot has the stream, the report of the forwarder that failed at it is
// outdated.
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

// isHealthy reports whether this process is streaming or could take over.
func (e *evidence) isHealthy() bool {
	return e.own.Forwarder.State == forwarder.Streaming || e.own.Forwarder.State == forwarder.Standby
}

// isFailingStandby reports whether this process has a problem while another one holds the slot.
func (e *evidence) isFailingStandby() bool {
	return e.own.Forwarder.Fault != nil && e.leader != "" && !e.own.Leads
}

// mayHaveMissedRows reports whether the slot may have missed rows, even if no leader has noticed that yet.
func (e *evidence) mayHaveMissedRows() bool {
	summary := orZero(e.Ledger)

	isPublicationChanged := summary.Publication != "" && e.SetupErr == nil && summary.Publication != e.Fingerprint.Publication

	return summary.IsInterrupted || isPublicationChanged
}
