package forwarder

import (
	"fmt"
	"log/slog"
	"strings"
	"time"
	"unicode"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/replication"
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

func (s State) isReady() bool {
	return s == Streaming || s == Standby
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

// Change describes the transition into a state, or to another cause of the same state.
type Change struct {
	State State
	Since time.Time

	// At is when the present cause appeared. It is later than Since if the state had another cause before.
	At time.Time

	// Reason explains why the state was entered. It may be empty.
	Reason string

	// Effect explains what the state means for events.
	Effect string

	// Fault is the cause of Retrying or Failed, and nil in other states.
	Fault *fault.Error

	// failedAtLSN is what had been confirmed when Fault last occurred.
	failedAtLSN pglogrepl.LSN
}

// continues reports whether a change has the same state and the same kind of cause as an earlier one.
func (c Change) continues(earlier Change) bool {
	if c.Fault != nil && earlier.Fault != nil {
		return c.State == earlier.State && c.Fault.Code == earlier.Fault.Code
	}

	return c.State == earlier.State && c.Reason == earlier.Reason
}

const (
	// briefFailure is how long a transient failure is no cause for concern. A failure that lasts
	// longer is logged again, at intervals that double up to reminderInterval.
	briefFailure     = 10 * time.Second
	reminderInterval = time.Minute

	// minLogInterval limits how often a cause that keeps changing is logged.
	minLogInterval = time.Second

	// maxOlderChanges is how many changes are kept in addition to the current and the previous one.
	maxOlderChanges = 50
)

func (t *statusTracker) enterConnecting() {
	t.enter(Change{State: Connecting, Effect: "events wait in PostgreSQL until both servers are reachable"})
}

// enterStandby takes the state of a slot that is in use, and the name of this process.
func (t *statusTracker) enterStandby(slot replication.SlotState, name string) {
	t.wasReady.Store(true)

	if slot.Holder == name && slot.ActivePID == t.snapshot().WalsenderPID {
		message := fmt.Sprintf("the WAL sender of the last session (PID %d) has not released the slot", slot.ActivePID)
		hint := fmt.Sprintf("SELECT pg_terminate_backend(%d); -- if the process does not end, it is frozen", slot.ActivePID)
		t.enterFailure(fault.NewTransient(message, hint, nil))

		return
	}

	// The leader reports its own state and backlog.
	t.setWalsenderPID(0)
	t.setOldest(time.Time{})
	t.setAuditError(nil)

	t.enter(Change{
		State:  Standby,
		Reason: "the leader is " + slot.Holder,
		Effect: "this process takes over when the leader exits or loses NATS",
	})
}

// enterStreaming takes the final number of events that were skipped, or zero if it is not known.
func (t *statusTracker) enterStreaming(mode sink.Mode, alreadyStored int) {
	t.wasReady.Store(true)
	t.update(func(s *Status) { s.Mode = mode })

	effect := "events are published in commit order"
	if alreadyStored > 0 {
		effect = fmt.Sprintf("%d events were already stored; newer ones are published in commit order", alreadyStored)
	}

	t.enter(Change{State: Streaming, Effect: effect})
}

// enterStreamingAfterSkip is like enterStreaming, but does not leave Failed. Skipping does not show that the
// cause is gone, which may well be the next event.
func (t *statusTracker) enterStreamingAfterSkip(mode sink.Mode, alreadyStored int) {
	if t.snapshot().State != Failed {
		t.enterStreaming(mode, alreadyStored)
	}
}

// enterFailure enters Retrying if the cause is transient, and Failed otherwise.
func (t *statusTracker) enterFailure(cause *fault.Error) {
	t.beginInterruption(time.Now())

	if t.hasUsedServerOf(cause) {
		cause = cause.AsOutage()
	}

	next := Change{State: Retrying, Reason: cause.Error(), Fault: cause, failedAtLSN: t.snapshot().ConfirmedLSN}

	switch {
	case cause.Class != fault.Transient:
		next.State = Failed
		next.Effect = "this process delivers nothing until that is fixed"
	case cause.Code.NeedsNewSlot():
		next.Effect = "one of the forwarders replaces the slot"
	default:
		next.Effect = "new events wait in PostgreSQL"
	}

	t.enter(next)
}

// hasUsedServerOf reports whether this process has been connected to the server that a failure concerns.
func (t *statusTracker) hasUsedServerOf(cause *fault.Error) bool {
	if cause.Code == fault.CodeNATSUnreachable {
		return t.hasUsedNATS.Load()
	}

	return t.outbox.Load().Phase == definition.Stored
}

// isFatal reports whether a failure ends the forwarder instead of being retried.
func (t *statusTracker) isFatal(cause *fault.Error) bool {
	if cause.Code == fault.CodeOutboxRemoved {
		return true
	}

	return cause.Class != fault.Transient && !t.hasBeenReady()
}

// beginInterruption records the start of an interruption, unless an earlier one is known.
func (t *statusTracker) beginInterruption(at time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.interruptedAt.IsZero() || at.Before(t.interruptedAt) {
		t.interruptedAt = at
	}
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

	isFirst := current.Since.IsZero()

	switch {
	case isFirst:
		next.At = time.Now()

	case next.continues(current):
		next.At = current.At

	default:
		next.At = time.Now()

		// Snapshots share the old slice, so it must not be modified.
		older := t.status.Earlier[:min(len(t.status.Earlier), maxOlderChanges)]
		t.status.Earlier = append([]Change{current}, older...)
	}

	switch {
	case isFirst || next.State != current.State:
		next.Since = next.At

	case t.needsReminder(next):
		next.Since = current.Since

	case next.State == Streaming:
		// Its effect may have the number of events that were already stored.
		return

	default:
		next.Since = current.Since
		t.status.Change = next

		return
	}

	t.status.Change = next
	t.announce()
	t.logChange(next, logAttrs)

	if next.State.isReady() {
		t.endInterruption()
	}
}

// endInterruption is called on entering Streaming or Standby. The caller must hold the lock.
func (t *statusTracker) endInterruption() {
	if t.status.State == Standby {
		// The leader logs the summary.
		t.failover = nil
	}

	if t.failover != nil {
		t.failover.interruption += t.interruption()
	}

	t.interruptedAt = time.Time{}
}

// interruption returns the length of the current interruption, or zero if there is none. The caller
// must hold the lock.
func (t *statusTracker) interruption() time.Duration {
	if t.interruptedAt.IsZero() {
		return 0
	}

	return time.Since(t.interruptedAt)
}

// needsReminder reports whether a lasting failure should be logged again: periodically, and
// whenever its cause has changed. The caller must hold the lock.
func (t *statusTracker) needsReminder(next Change) bool {
	if next.Fault == nil || t.logged.Fault == nil {
		return false
	}

	elapsed := time.Since(t.loggedAt)

	switch {
	case next.State == Failed && next.Fault.Code != t.logged.Fault.Code:
		return true
	case withoutDigits(next.Reason) != withoutDigits(t.logged.Reason):
		return elapsed >= minLogInterval
	default:
		interval := max(briefFailure, t.loggedAt.Sub(t.interruptedAt))

		return elapsed >= min(interval, reminderInterval)
	}
}

// withoutDigits removes what differs between occurrences of the same cause, such as the client's port.
func withoutDigits(reason string) string {
	return strings.Join(strings.FieldsFunc(reason, unicode.IsDigit), "")
}

// logChange logs a state. Programs such as the drill read the attributes "state" and "code", not the
// message. The caller must hold the lock.
func (t *statusTracker) logChange(change Change, extraAttrs []any) {
	// Run returns a fatal error, and its caller reports it.
	if change.Fault != nil && t.isFatal(change.Fault) {
		return
	}

	if t.status.isRetryingUndecodable() {
		return
	}

	var attrs []any
	if change.Reason != "" {
		attrs = append(attrs, "reason", change.Reason)
	}
	attrs = append(attrs, "effect", change.Effect)
	attrs = append(attrs, extraAttrs...)

	if change.State.isReady() {
		attrs = append(attrs, "primary", t.status.Primary.Address)
	}

	isStopping := change.State == Draining || change.State == Stopped
	if interruption := t.interruption(); interruption >= time.Millisecond && !isStopping {
		attrs = append(attrs, "interruption", formatDuration(interruption))
	}

	level := t.levelOf(change)

	if cause := change.Fault; cause != nil {
		isRecovering := change.State == Retrying && cause.Code.NeedsNewSlot()
		if level > slog.LevelInfo && !isRecovering {
			_, hint := t.describe(cause)
			attrs = append(attrs, "hint", hint)
		}
		if cause.Code != "" {
			attrs = append(attrs, "code", cause.Code)
		}
	}

	attrs = append(attrs, "state", change.State.String())

	t.logged = change
	t.loggedAt = time.Now()

	var write func(msg string, attrs ...any)
	switch level {
	case slog.LevelError:
		write = t.log.Error
	case slog.LevelWarn:
		write = t.log.Warn
	default:
		write = t.log.Info
	}

	write(change.State.String(), attrs...)
}

// levelOf returns the log level of a state. A transient failure deserves attention if it lasts, or
// if the configuration has never worked. The caller must hold the lock.
func (t *statusTracker) levelOf(change Change) slog.Level {
	isSuspicious := t.interruption() >= briefFailure || !t.hasBeenReady()

	switch {
	case change.State == Failed:
		return slog.LevelError
	case change.State == Retrying && isSuspicious:
		return slog.LevelWarn
	default:
		return slog.LevelInfo
	}
}

func formatDuration(d time.Duration) string {
	return d.Round(time.Millisecond).String()
}
