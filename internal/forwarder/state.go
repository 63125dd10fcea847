package forwarder

import (
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// State is what a forwarder is doing. Its values appear in logs, health checks and metrics.
//
// A forwarder starts in Connecting, and then moves freely between Standby, Streaming, Retrying and
// Failed. Shutdown leads from any of these through Draining to Stopped, and cannot be reversed.
type State string

const (
	// Connecting means that the first session has neither succeeded nor failed yet.
	Connecting State = "connecting"

	// Standby means that another process holds the slot, and that this one is ready to take over.
	Standby State = "standby"

	// Streaming means that this process holds the slot and delivers events.
	Streaming State = "streaming"

	// Retrying means that a transient failure has interrupted delivery.
	Retrying State = "retrying"

	// Failed means that operator action is required. Delivery resumes once the cause is fixed.
	Failed State = "failed"

	// Draining means that the process is shutting down and waiting for the events in flight.
	Draining State = "draining"

	// Stopped means that shutdown is complete.
	Stopped State = "stopped"
)

// States returns all states.
func States() []State {
	return []State{Connecting, Standby, Streaming, Retrying, Draining, Stopped, Failed}
}

// String returns the name of the state.
func (s State) String() string {
	return string(s)
}

func (s State) canBecome(next State) bool {
	switch s {
	case Stopped:
		return false
	case Draining:
		return next == Stopped
	default:
		return true
	}
}

// Change describes the transition into a state.
type Change struct {
	State State
	Since time.Time

	// Reason explains why the state was entered. It may be empty.
	Reason string

	// Effect explains what the state means for events.
	Effect string

	// Fault is the cause of Retrying or Failed, and nil in other states.
	Fault *fault.Error
}

const (
	// reminderInterval is how often a lasting failure is logged.
	reminderInterval = time.Minute

	// maxOlderChanges is how many changes are kept in addition to the current and the previous one.
	maxOlderChanges = 50
)

func (t *statusTracker) enterConnecting() {
	t.enter(Change{State: Connecting, Effect: "events wait in PostgreSQL until both servers are reachable"})
}

func (t *statusTracker) enterStandby(leaderHost string) {
	t.wasReady.Store(true)

	// The leader reports its own state and backlog.
	t.setWalsenderPID(0)
	t.setOldest(time.Time{})

	t.enter(Change{
		State:  Standby,
		Reason: "the leader is " + leaderHost,
		Effect: "this process takes over when the leader exits or loses NATS",
	})
}

func (t *statusTracker) enterStreaming(mode sink.Mode, alreadyStored int) {
	t.wasReady.Store(true)
	t.update(func(s *Status) { s.Mode = mode })

	effect := "events are published in commit order"
	if alreadyStored > 0 {
		effect = fmt.Sprintf("%d events were already stored; newer ones are published in commit order", alreadyStored)
	}

	t.enter(Change{State: Streaming, Effect: effect})
}

// enterFailure enters Retrying if the cause is transient, and Failed otherwise.
func (t *statusTracker) enterFailure(cause *fault.Error) {
	reason, hint := fault.Describe(cause)
	next := Change{Reason: reason, Fault: cause}

	if cause.Class == fault.Transient {
		next.State = Retrying
		next.Effect = "new events wait in PostgreSQL"
	} else {
		next.State = Failed
		next.Effect = "this process delivers nothing until that is fixed"
	}

	t.enter(next, "hint", hint)
}

func (t *statusTracker) enterDraining() {
	t.enter(Change{State: Draining, Effect: "waiting for the events in flight"})
}

func (t *statusTracker) enterStopped() {
	status := t.snapshot()

	t.enter(Change{State: Stopped, Effect: "the next leader continues from the slot"},
		"confirmed_lsn", status.ConfirmedLSN.String(),
		"events_published", status.Published)
}

// enter records and logs a change of state. Entering the current state again only updates its
// cause, unless a reminder is due.
func (t *statusTracker) enter(next Change, logAttrs ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()

	current := t.status.Change
	if !current.State.canBecome(next.State) {
		return
	}

	switch isFirst := current.Since.IsZero(); {
	case isFirst:
		next.Since = time.Now()

	case next.State != current.State:
		next.Since = time.Now()
		logAttrs = append(logAttrs, "after", time.Since(current.Since).Round(time.Millisecond).String())

		// Snapshots share the old slice, so it must not be modified.
		older := t.status.Earlier[:min(len(t.status.Earlier), maxOlderChanges)]
		t.status.Earlier = append([]Change{current}, older...)

	case t.needsReminder(current, next):
		next.Since = current.Since

	default:
		t.status.Reason = next.Reason
		t.status.Fault = next.Fault

		return
	}

	t.status.Change = next
	notify(t.changed)
	t.logChange(next, logAttrs)
}

// needsReminder reports whether a lasting failure should be logged again: periodically, and
// whenever the operator has a different kind of problem to fix. The caller must hold the lock.
func (t *statusTracker) needsReminder(current, next Change) bool {
	if next.Fault == nil {
		return false
	}

	hasNewCause := next.State == Failed && next.Fault.Code != current.Fault.Code

	return hasNewCause || time.Since(t.stateLoggedAt) >= reminderInterval
}

// logChange logs a state. Programs such as the drill read the attribute "state", not the message.
// The caller must hold the lock.
func (t *statusTracker) logChange(change Change, extraAttrs []any) {
	var attrs []any
	if change.Reason != "" {
		attrs = append(attrs, "reason", change.Reason)
	}
	attrs = append(attrs, "effect", change.Effect)
	attrs = append(attrs, extraAttrs...)
	attrs = append(attrs, "state", change.State.String())

	var write func(msg string, attrs ...any)
	switch change.State {
	case Failed:
		write = t.log.Error
	case Retrying:
		write = t.log.Warn
	default:
		write = t.log.Info
	}

	t.stateLoggedAt = time.Now()
	write(change.State.String(), attrs...)
}
