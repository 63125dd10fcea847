package reporting

import (
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/replication"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// maxOlderChanges is how many changes are kept in addition to the current and the previous one.
const maxOlderChanges = 50

// KeepRunning makes the forwarder wait for an operator from now on, as if it had been ready.
func (r *Reporter) KeepRunning() {
	r.keepsRunning.Store(true)
}

// EnterConnecting reports that the forwarder has started.
func (r *Reporter) EnterConnecting() {
	r.enter(Change{State: Connecting, Effect: "events wait in PostgreSQL until both servers are reachable"})
}

// EnterStandby takes the state of a slot that is in use, and the name of this process. It enters Retrying
// instead if the slot is held by this process's own former session.
func (r *Reporter) EnterStandby(slot replication.SlotState, name string) {
	r.wasReady.Store(true)

	// A session has ended, but its WAL sender lives on. To stand by would look healthy, although no forwarder leads.
	if slot.Holder == name && slot.ActivePID == r.Status().WalsenderPID {
		message := fmt.Sprintf("the WAL sender of the previous connection (PID %d) has not released the slot", slot.ActivePID)
		hint := fmt.Sprintf("SELECT pg_terminate_backend(%d); -- if the process does not end, it is frozen", slot.ActivePID)
		r.EnterFailure(fault.NewTransient(message, hint, nil))

		return
	}

	// The leader reports its own state and backlog.
	r.update(func(s *Status) {
		s.WalsenderPID = 0
		s.Oldest = time.Time{}
		s.AuditError = ""
		s.AuditHint = ""
	})

	r.enter(Change{
		State:  Standby,
		Reason: "the leader is " + slot.Holder,
		Effect: "this process takes over when the leader exits or loses NATS",
	})
}

// EnterStreaming reports that events are being delivered, or that none are waiting.
func (r *Reporter) EnterStreaming(mode sink.Mode) {
	r.enterStreaming(mode, 0)
}

// enterStreaming enters Streaming. alreadyStored is the number of events that the publisher has
// skipped because the stream had them, or zero if that is not known.
func (r *Reporter) enterStreaming(mode sink.Mode, alreadyStored int) {
	r.wasReady.Store(true)
	r.update(func(s *Status) { s.Mode = mode })

	effect := "this process delivers the events"
	if alreadyStored > 0 {
		effect = fmt.Sprintf("%d events were already stored; this process delivers the newer ones", alreadyStored)
	}

	r.enter(Change{State: Streaming, Effect: effect})
}

// enterStreamingUnlessFailed is like enterStreaming, but keeps the state of an unresolved failure. It
// is for a publisher that has only skipped stored events so far, and may fail again at the first new
// one.
func (r *Reporter) enterStreamingUnlessFailed(mode sink.Mode, alreadyStored int) {
	r.KeepRunning()

	if !r.Status().hasUnresolvedFailure() {
		r.enterStreaming(mode, alreadyStored)
	}
}

// EnterFailure enters Retrying if the cause is transient, and Failed otherwise.
func (r *Reporter) EnterFailure(cause *fault.Error) {
	r.BeginOutage(time.Now())
	r.NoteLostConnection(cause.Code)

	if cause.Code.IsStreamLost() {
		r.KeepRunning()
	}

	cause = fault.Classify(r.hints.outbox().CompleteHint(cause))

	// If the server has worked before, the hint must not suggest that its address is wrong.
	if r.hasUsedServerOf(cause) {
		cause = cause.AsOutage()
	}

	next := Change{State: Retrying, Reason: cause.Error(), Fault: cause}

	switch {
	case cause.Class != fault.Transient:
		next.State = Failed
		next.Effect = "this process delivers nothing until the cause is fixed"
	case cause.Code.NeedsNewSlot():
		next.Effect = "one of the forwarders replaces the slot"
	default:
		next.Effect = "new events wait in PostgreSQL"
	}

	r.enter(next)
}

// NoteNATSConnection records that a connection to NATS has worked.
func (r *Reporter) NoteNATSConnection() {
	r.hasUsedNATS.Store(true)
}

// hasUsedServerOf reports whether this process has been connected to the server that a failure concerns.
func (r *Reporter) hasUsedServerOf(cause *fault.Error) bool {
	if cause.Code == fault.CodeNATSUnreachable {
		return r.hasUsedNATS.Load()
	}

	// The definition comes from PostgreSQL, so having it proves a connection.
	return r.hints.outbox().Lifecycle == definition.Stored
}

// IsFatal reports whether a failure ends the forwarder instead of being retried. A process that is
// started with a wrong setup exits at once. One that has worked waits for the cause to be fixed. So does one
// whose stream is lost, because the recover command only queues the events for a forwarder to publish.
func (r *Reporter) IsFatal(cause *fault.Error) bool {
	if cause.Code == fault.CodeOutboxRemoved {
		return true
	}

	waitsForOperator := r.wasReady.Load() || r.keepsRunning.Load()

	return cause.Class != fault.Transient && !waitsForOperator
}

// EnterDraining reports that the forwarder is shutting down.
func (r *Reporter) EnterDraining() {
	r.enter(Change{State: Draining, Effect: "waiting for the events in flight"})
}

// EnterStopped reports that shutdown is complete.
func (r *Reporter) EnterStopped() {
	status := r.Status()

	r.enter(Change{State: Stopped, Effect: "the next leader continues from the slot"},
		"confirmed_lsn", status.ConfirmedLSN.String(),
		"events_published", status.Published)
}

// enter records and logs a change of state. Entering the current state again only updates its
// cause, unless a reminder is due.
func (r *Reporter) enter(next Change, logAttrs ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()

	current := r.status.Change
	if !current.State.canBecome(next.State) {
		return
	}

	if next.State.isReady() {
		r.lost.countAsReconnects(&r.status.Counters)
	}

	isFirst := current.Since.IsZero()
	next.At = r.recordCause(next, current)

	// A new state and a reminder are announced and logged. The other cases return early.
	switch {
	case isFirst || next.State != current.State:
		next.Since = next.At

	case r.stateLog.needsReminder(next, r.outage.startedAt):
		next.Since = current.Since

	case next.State == Streaming:
		// The publisher enters Streaming after each batch. That must not replace the first effect,
		// which may have the number of events that were already stored.
		return

	default:
		next.Since = current.Since
		r.status.Change = next

		return
	}

	r.status.Change = next
	r.Announce()
	r.logChange(next, logAttrs)

	if next.State.isReady() {
		r.addOutageToFailover(r.outage.duration())
		r.outage.end()
	}
}

// recordCause returns since when the cause of a change has lasted. If the state or its cause is new, that
// is now, and the current one becomes history. The caller must hold the lock.
//
// For example, a forwarder retries from 16:01 because PostgreSQL is down, and from 16:02 because the slot
// is missing. The state is then Retrying since 16:01, its cause dates from 16:02, and the history has both.
func (r *Reporter) recordCause(next, current Change) time.Time {
	if isFirst := current.Since.IsZero(); isFirst {
		return time.Now()
	}

	if next.continues(current) {
		return current.At
	}

	// Snapshots share the old slice, so it must not be modified.
	older := r.status.Earlier[:min(len(r.status.Earlier), maxOlderChanges)]
	r.status.Earlier = append([]Change{current}, older...)

	return time.Now()
}

// BeginOutage dates an outage from before the state changes, as when a session takes seconds to end.
func (r *Reporter) BeginOutage(at time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.outage.begin(at)
}

// NoteLostConnection remembers which server a failure has made unreachable, if any. A forwarder that
// is started before its servers has lost nothing.
func (r *Reporter) NoteLostConnection(code fault.Code) {
	if !r.wasReady.Load() {
		return
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	r.lost.add(code)
}

// logChange logs a state, unless that would mislead. The caller must hold the lock.
func (r *Reporter) logChange(change Change, extraAttrs []any) {
	// Run returns a fatal error, and its caller reports it.
	if change.Fault != nil && r.IsFatal(change.Fault) {
		return
	}

	current := logContext{
		primaryAddress: r.status.Primary.Address,
		outage:         r.outage.duration(),
		hasBeenReady:   r.wasReady.Load(),
	}

	r.stateLog.write(change, current, extraAttrs)
}

// lostConnections has the servers that a forwarder has lost since it was last ready. Counting new
// connections instead would blame NATS for an outage of PostgreSQL, because each attempt opens both.
type lostConnections struct {
	postgres bool
	nats     bool
}

func (l *lostConnections) add(code fault.Code) {
	switch code {
	case fault.CodePostgresUnreachable:
		l.postgres = true
	case fault.CodeNATSUnreachable:
		l.nats = true
	default:
	}
}

// countAsReconnects adds one reconnection for each lost server, and forgets them.
func (l *lostConnections) countAsReconnects(counters *Counters) {
	if l.postgres {
		counters.PostgresReconnects++
	}
	if l.nats {
		counters.NATSReconnects++
	}

	*l = lostConnections{}
}

// outageClock measures the time since a forwarder was last in Streaming or Standby.
type outageClock struct {
	// startedAt is zero while it is in one of them, and until the first failure.
	startedAt time.Time
}

// begin records the start of an outage, unless an earlier one is known.
func (c *outageClock) begin(at time.Time) {
	if c.startedAt.IsZero() || at.Before(c.startedAt) {
		c.startedAt = at
	}
}

func (c *outageClock) end() {
	c.startedAt = time.Time{}
}

// duration returns the length of the current outage, or zero if there is none.
func (c *outageClock) duration() time.Duration {
	if c.startedAt.IsZero() {
		return 0
	}

	return time.Since(c.startedAt)
}
