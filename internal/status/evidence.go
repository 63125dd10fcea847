package status

import (
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// evidence is what the verdicts are decided on: a snapshot, and what follows from it. Its methods
// establish facts, which verdicts.go and pipeline.go put into words.
type evidence struct {
	Snapshot
	leadership

	now time.Time

	// ownPrivilegeErr is set if this role cannot read the state schema, and the leader has another.
	ownPrivilegeErr error

	flow Flow
}

func newEvidence(now time.Time, s Snapshot, process *Process) *evidence {
	e := &evidence{Snapshot: s, leadership: newLeadership(s, process), now: now}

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

// mayHaveMissedRows reports whether the slot may have missed rows, even if no leader has noticed that yet.
func (e *evidence) mayHaveMissedRows() bool {
	summary := orZero(e.Ledger)

	isPublicationChanged := summary.Publication != "" && e.SetupErr == nil && summary.Publication != e.Fingerprint.Publication

	return summary.IsInterrupted || isPublicationChanged
}
