package forwarder

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/replication"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// stateMachine moves a forwarder from one [State] to the next. Each enter method updates the status on
// the board, and logs the change. An outage lasts from a failure until the forwarder is ready again,
// which means in Streaming or Standby.
type stateMachine struct {
	board    *statusBoard
	hints    *hinter
	failover *failoverSummary

	// wasReady means that the forwarder has been in Streaming or Standby at some time.
	wasReady atomic.Bool

	// keepsRunning means that a failure which needs an operator no longer ends the process; see
	// isFatal.
	keepsRunning atomic.Bool

	// hasUsedNATS is set by the first connection that works.
	hasUsedNATS atomic.Bool

	// These are guarded by the board's lock.
	outage outageClock
	lost   lostConnections
	log    stateLog
}

// maxOlderChanges is how many changes are kept in addition to the current and the previous one.
const maxOlderChanges = 50

// keepRunning makes the forwarder wait for an operator from now on, as if it had been ready.
func (m *stateMachine) keepRunning() {
	m.keepsRunning.Store(true)
}

func (m *stateMachine) enterConnecting() {
	m.enter(Change{State: Connecting, Effect: "events wait in PostgreSQL until both servers are reachable"})
}

// enterStandby takes the state of a slot that is in use, and the name of this process. It enters Retrying
// instead if the slot is held by this process's own former session.
func (m *stateMachine) enterStandby(slot replication.SlotState, name string) {
	m.wasReady.Store(true)

	// A session has ended, but its WAL sender lives on. To stand by would look healthy, although no forwarder leads.
	if slot.Holder == name && slot.ActivePID == m.board.snapshot().WalsenderPID {
		message := fmt.Sprintf("the WAL sender of the previous connection (PID %d) has not released the slot", slot.ActivePID)
		hint := fmt.Sprintf("SELECT pg_terminate_backend(%d); -- if the process does not end, it is frozen", slot.ActivePID)
		m.enterFailure(fault.NewTransient(message, hint, nil))

		return
	}

	// The leader reports its own state and backlog.
	m.board.update(func(s *Status) {
		s.WalsenderPID = 0
		s.Oldest = time.Time{}
		s.AuditError = ""
		s.AuditHint = ""
	})

	m.enter(Change{
		State:  Standby,
		Reason: "the leader is " + slot.Holder,
		Effect: "this process takes over when the leader exits or loses NATS",
	})
}

// enterStreaming enters Streaming. alreadyStored is the number of events that the publisher has
// skipped because the stream had them, or zero if that is not known.
func (m *stateMachine) enterStreaming(mode sink.Mode, alreadyStored int) {
	m.wasReady.Store(true)
	m.board.update(func(s *Status) { s.Mode = mode })

	effect := "this process delivers the events"
	if alreadyStored > 0 {
		effect = fmt.Sprintf("%d events were already stored; this process delivers the newer ones", alreadyStored)
	}

	m.enter(Change{State: Streaming, Effect: effect})
}

// enterStreamingUnlessFailed is like enterStreaming, but keeps the state of an unresolved failure. It
// is for a publisher that has only skipped stored events so far, and may fail again at the first new
// one.
func (m *stateMachine) enterStreamingUnlessFailed(mode sink.Mode, alreadyStored int) {
	m.keepRunning()

	if !m.board.snapshot().hasUnresolvedFailure() {
		m.enterStreaming(mode, alreadyStored)
	}
}

// enterFailure enters Retrying if the cause is transient, and Failed otherwise.
func (m *stateMachine) enterFailure(cause *fault.Error) {
	m.beginOutage(time.Now())
	m.noteLostConnection(cause.Code)

	if isStreamLost(cause) {
		m.keepRunning()
		cause = fault.Classify(m.hints.outbox.Load().CompleteHint(cause))
	}

	// If the server has worked before, the hint must not suggest that its address is wrong.
	if m.hasUsedServerOf(cause) {
		cause = cause.AsOutage()
	}

	next := Change{State: Retrying, Reason: cause.Error(), Fault: cause}

	switch {
	case cause.Class != fault.Transient:
		next.State = Failed
		next.Effect = "this process delivers nothing until that is fixed"
	case cause.Code.NeedsNewSlot():
		next.Effect = "one of the forwarders replaces the slot"
	default:
		next.Effect = "new events wait in PostgreSQL"
	}

	m.enter(next)
}

// hasUsedServerOf reports whether this process has been connected to the server that a failure concerns.
func (m *stateMachine) hasUsedServerOf(cause *fault.Error) bool {
	if cause.Code == fault.CodeNATSUnreachable {
		return m.hasUsedNATS.Load()
	}

	// The definition comes from PostgreSQL, so having it proves a connection.
	return m.hints.outbox.Load().Lifecycle == definition.Stored
}

// isFatal reports whether a failure ends the forwarder instead of being retried. A process that is
// started with a wrong setup exits at once. One that has worked waits for the cause to be fixed. So does one
// whose stream is lost, because the recover command only queues the events for a forwarder to publish.
func (m *stateMachine) isFatal(cause *fault.Error) bool {
	if cause.Code == fault.CodeOutboxRemoved {
		return true
	}

	waitsForOperator := m.wasReady.Load() || m.keepsRunning.Load()

	return cause.Class != fault.Transient && !waitsForOperator
}

func (m *stateMachine) enterDraining() {
	m.enter(Change{State: Draining, Effect: "waiting for the events in flight"})
}

func (m *stateMachine) enterStopped() {
	status := m.board.snapshot()

	m.enter(Change{State: Stopped, Effect: "the next leader continues from the slot"},
		"confirmed_lsn", status.ConfirmedLSN.String(),
		"events_published", status.Published)
}

// enter records and logs a change of state. Entering the current state again only updates its
// cause, unless a reminder is due.
func (m *stateMachine) enter(next Change, logAttrs ...any) {
	m.board.mu.Lock()
	defer m.board.mu.Unlock()

	current := m.board.status.Change
	if !current.State.canBecome(next.State) {
		return
	}

	if next.State.isReady() {
		m.lost.countAsReconnects(&m.board.status.Counters)
	}

	isFirst := current.Since.IsZero()
	next.At = m.recordCause(next, current)

	// A new state and a reminder are announced and logged. The other cases return early.
	switch {
	case isFirst || next.State != current.State:
		next.Since = next.At

	case m.log.needsReminder(next, m.outage.startedAt):
		next.Since = current.Since

	case next.State == Streaming:
		// The publisher enters Streaming after each batch. That must not replace the first effect,
		// which may have the number of events that were already stored.
		return

	default:
		next.Since = current.Since
		m.board.status.Change = next

		return
	}

	m.board.status.Change = next
	m.board.announce()
	m.logChange(next, logAttrs)

	if next.State.isReady() {
		m.failover.endOutage(m.outage.duration())
		m.outage.end()
	}
}

// recordCause returns since when the cause of a change has lasted. If the state or its cause is new, that
// is now, and the current one becomes history. The caller must hold the board's lock.
//
// For example, a forwarder retries from 16:01 because PostgreSQL is down, and from 16:02 because the slot
// is missing. The state is then Retrying since 16:01, its cause dates from 16:02, and the history has both.
func (m *stateMachine) recordCause(next, current Change) time.Time {
	if isFirst := current.Since.IsZero(); isFirst {
		return time.Now()
	}

	if next.continues(current) {
		return current.At
	}

	// Snapshots share the old slice, so it must not be modified.
	older := m.board.status.Earlier[:min(len(m.board.status.Earlier), maxOlderChanges)]
	m.board.status.Earlier = append([]Change{current}, older...)

	return time.Now()
}

// beginOutage dates an outage from before the state changes, as when a session takes seconds to end.
func (m *stateMachine) beginOutage(at time.Time) {
	m.board.mu.Lock()
	defer m.board.mu.Unlock()

	m.outage.begin(at)
}

// noteLostConnection remembers which server a failure has made unreachable, if any. A forwarder that
// is started before its servers has lost nothing.
func (m *stateMachine) noteLostConnection(code fault.Code) {
	if !m.wasReady.Load() {
		return
	}

	m.board.mu.Lock()
	defer m.board.mu.Unlock()

	m.lost.add(code)
}

// logChange logs a state, unless that would mislead. The caller must hold the board's lock.
func (m *stateMachine) logChange(change Change, extraAttrs []any) {
	// Run returns a fatal error, and its caller reports it.
	if change.Fault != nil && m.isFatal(change.Fault) {
		return
	}

	current := logContext{
		primaryAddress: m.board.status.Primary.Address,
		outage:         m.outage.duration(),
		hasBeenReady:   m.wasReady.Load(),
	}

	m.log.write(change, current, extraAttrs)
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
