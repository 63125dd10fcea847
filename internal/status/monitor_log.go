package status

import (
	"slices"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// stallReminderInterval is how often a lasting stall is logged.
const stallReminderInterval = time.Minute

// logWarnings logs each warning about the setup that the previous snapshot did not have. The monitor gets
// a snapshot every few seconds, so it remembers what it has logged, here and in the functions below.
func (m *Monitor) logWarnings(s Snapshot) {
	if s.Inspection().Err != nil {
		return
	}

	for _, warning := range s.Findings.Warnings() {
		if !slices.Contains(m.loggedWarnings, warning) {
			m.log.Warn("found a problem in the setup", "finding", warning.Message, "code", warning.Code, "hint", warning.Fix)
		}
	}

	m.loggedWarnings = s.Findings
}

// logPrimaries logs when a second primary appears, and when it is gone.
func (m *Monitor) logPrimaries(s Snapshot) {
	hasRivals := s.PrimariesErr != nil

	switch {
	case hasRivals && !m.hasLoggedPrimaries:
		cause := fault.Classify(s.PrimariesErr)
		m.log.Error("found more than one primary", "reason", cause.Error(), "effect", "the events of only one server are delivered",
			"hint", cause.Hint, "code", cause.Code)

	case !hasRivals && m.hasLoggedPrimaries:
		m.log.Info("no longer found more than one primary")
	}

	m.hasLoggedPrimaries = hasRivals
}

// logBlocker logs each session that delays a repair, except for another repair.
func (m *Monitor) logBlocker(s Snapshot) {
	blocker := orZero(s.Blocker)

	if blocker.Fix != "" && blocker != m.loggedBlocker {
		m.log.Warn("a repair is delayed", "reason", blocker.Reason, "effect", "events wait in PostgreSQL", "hint", blocker.Fix)
	}

	m.loggedBlocker = blocker
}

// logStall logs the beginning and the end of a stall: events are waiting, but none is delivered. If the WAL
// sender waits for a lock, for example, the forwarder gets no error that it could log itself.
func (m *Monitor) logStall(d Document, s Snapshot) {
	isStalled := d.IsStalled() && d.Process.Leads && d.Process.Forwarder.Fault == nil

	switch {
	case isStalled && time.Since(m.stallLoggedAt) >= stallReminderInterval:
		m.stallLoggedAt = time.Now()
		m.log.Error("delivery has stalled", "reason", d.Reason, "effect", "new events wait in PostgreSQL",
			"hint", d.Verdict.Next.Command, "code", d.Verdict.Code)

	case d.Delivering && s.StillFor < stallAfter && !m.stallLoggedAt.IsZero():
		m.stallLoggedAt = time.Time{}
		m.log.Info("the stall is over")
	}
}

// logStandbyWait logs a wait for a standby server that the forwarder is not aware of, because PostgreSQL holds
// back the events or the new slot.
func (m *Monitor) logStandbyWait(d Document, s Snapshot) {
	isWaiting := d.Verdict.Code == string(fault.CodeWaitingForStandby)
	isUnaware := s.Activity.Slot == nil || (d.Process.Leads && d.Process.Forwarder.WaitingForStandbySince.IsZero())

	switch {
	case isWaiting && isUnaware && !m.hasLoggedStandbyWait:
		m.hasLoggedStandbyWait = true
		m.log.Warn("waiting for a synchronous standby", "effect", "new events wait in PostgreSQL",
			"hint", s.Outbox.Command("status"), "code", d.Verdict.Code)

	case d.Delivering && m.hasLoggedStandbyWait:
		m.hasLoggedStandbyWait = false
		m.log.Info("the wait for a synchronous standby is over", "effect", "delivery resumes")
	}
}
