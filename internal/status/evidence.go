package status

import (
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// evidence is the input of a diagnosis: a snapshot of both servers, and the state of the leader. Its
// methods answer questions such as "is delivery stalled?", and verdicts.go and pipeline.go put the answers
// into words.
type evidence struct {
	Snapshot
	leadership

	now time.Time

	// ownPrivilegeErr is set if this role cannot read the state schema, and the leader uses another role.
	ownPrivilegeErr error

	// flow is the backlog and the throughput.
	flow Flow
}

func newEvidence(now time.Time, s Snapshot, process *Process) *evidence {
	e := &evidence{Snapshot: s, leadership: newLeadership(s, process), now: now}

	// An operator may run status as a monitoring role. The privileges that this role is missing must not be
	// reported as problems of a leader that logs in as another role.
	if leader := s.Activity.Leader(); leader != nil && leader.Role != s.Server.Role {
		e.Findings = s.Findings.ForAnotherRole()

		if s.Ledger == nil && s.Findings.Has(fault.CodeSchemaPrivileges) {
			e.ownPrivilegeErr = fmt.Errorf("role %s cannot read the tables in schema %s", s.Server.Role, s.Outbox.StateSchema)
		}
	}

	e.flow = e.measureFlow()

	return e
}

// measureFlow combines the count of the backlog with what this process knows of it.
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

		// The snapshot is older than that event, and its count of zero no longer holds.
		if flow.WaitingEvents != nil && *flow.WaitingEvents == 0 {
			flow.WaitingEvents = new(max(1, int64(local.InFlight)))
			flow.WaitingMore = *flow.OldestSeconds > backlogAge.Seconds()
		}
	}

	return flow
}

// mayHaveBacklog reports whether events have yet to be republished from the table, have
// waited in the slot for longer than backlogAge, or have not been counted.
func (e *evidence) mayHaveBacklog() bool {
	return e.eventsToRepublish() > 0 || e.flow.WaitingEvents == nil || orZero(e.flow.OldestSeconds) > backlogAge.Seconds()
}

// mayHaveMissedRows reports whether rows may have been committed that the slot will never send, as while
// the table was not in the publication. Either a leader has recorded that possibility, or the publication
// has changed since a leader last recorded it.
func (e *evidence) mayHaveMissedRows() bool {
	summary := orZero(e.Ledger)

	isPublicationChanged := summary.Publication != "" && e.SetupErr == nil && summary.Publication != e.Fingerprint.Publication

	return summary.IsInterrupted || isPublicationChanged
}
