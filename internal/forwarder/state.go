package forwarder

import (
	"log/slog"
	"maps"
	"sync"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// State is what a forwarder is doing, in the word that logs, health and metrics use.
type State string

// The states.
const (
	Connecting State = "connecting"
	Standby    State = "standby"
	Streaming  State = "streaming"
	Retrying   State = "retrying"
	Draining   State = "draining"
	Stopped    State = "stopped"
	Failed     State = "failed"
)

// States returns all states.
func States() []State {
	return []State{Connecting, Standby, Streaming, Retrying, Draining, Stopped, Failed}
}

const (
	reminderEvery = time.Minute // how often a state that needs attention is logged again
	changesKept   = 50
)

// Change is a state that was entered.
type Change struct {
	State  State
	Since  time.Time
	Reason string
	Effect string       // on events
	Fault  *fault.Error // with Retrying and Failed
}

// Status is all that a forwarder knows of itself. The status document and the metrics are made of it.
type Status struct {
	Change
	Counters
	Earlier      []Change  // newest first
	Events       [10]Event // newest first; the rest is zero
	InFlight     int
	Mode         sink.Mode // of publishing; empty before the first session
	Oldest       time.Time // commit of the oldest event that is not settled; zero if there is none
	ConfirmedLSN pglogrepl.LSN
	WalsenderPID uint32 // when it held the slot last; 0 if another process has led since

	// ReceiptError says why receipts cannot be written. It is empty if they can.
	ReceiptError string

	// AuditError says why the last audit failed, if that requires operator action.
	AuditError string
}

// Status returns a copy of the status. Any goroutine may call it.
func (f *Forwarder) Status() (copied Status) {
	f.status.update(func(s *Status) { copied = *s; copied.DeadLetters = maps.Clone(s.DeadLetters) })
	return copied
}

// statusLog keeps the status and logs each change of state. Several goroutines use it.
type statusLog struct {
	log *slog.Logger

	// changed is signalled at each change of state.
	changed chan struct{}

	mu sync.Mutex
	Status
	loggedAt             time.Time
	receiptErrorLoggedAt time.Time
}

func (s *statusLog) update(change func(*Status)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	change(&s.Status)
}

func (s *statusLog) setOldest(committed time.Time) {
	s.update(func(s *Status) { s.Oldest = committed })
}

// setReceiptError records the result of writing receipts. It logs failures once per minute.
func (s *statusLog) setReceiptError(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if err == nil {
		s.ReceiptError = ""
		return
	}

	reason, hint := fault.Describe(err)
	s.ReceiptError = reason

	if time.Since(s.receiptErrorLoggedAt) >= reminderEvery {
		s.receiptErrorLoggedAt = time.Now()
		s.log.Warn("cannot write receipts", "reason", reason, "effect", "the slot does not advance, so it retains WAL", "hint", hint)
	}
}

// setAuditError records the result of an audit. A transient failure is only logged.
func (s *statusLog) setAuditError(err error) {
	reason := ""
	if err != nil && classify(err).Class != fault.Transient {
		reason, _ = fault.Describe(err)
	}

	s.update(func(s *Status) { s.AuditError = reason })
}

func (s *statusLog) enter(state State, reason, effect string, attrs ...any) {
	s.change(Change{State: state, Reason: reason, Effect: effect}, s.log.Info, attrs...)
}

// fail shows why nothing is delivered.
func (s *statusLog) fail(why *fault.Error) {
	reason, hint := fault.Describe(why)
	to := Change{State: Retrying, Reason: reason, Effect: "new events wait in PostgreSQL", Fault: why}
	write := s.log.Warn
	if why.Class != fault.Transient {
		to.State, to.Effect, write = Failed, "this process delivers nothing until that is fixed", s.log.Error
	}
	s.change(to, write, "hint", hint)
}

// change enters a state and logs it. A failure is logged again every minute, and when it needs another fix.
func (s *statusLog) change(to Change, write func(string, ...any), attrs ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	from := s.Change
	switch {
	case from.State == Stopped || from.State == Draining && to.State != Stopped:
		return
	case from.Since.IsZero():
		to.Since = time.Now()
	case to.State != from.State:
		to.Since = time.Now()
		s.Earlier = append([]Change{from}, s.Earlier[:min(len(s.Earlier), changesKept)]...)
		attrs = append(attrs, "after", time.Since(from.Since).Round(time.Millisecond).String())
	case to.Fault != nil && (time.Since(s.loggedAt) >= reminderEvery || to.State == Failed && to.Fault.Hint != from.Fault.Hint):
		to.Since = from.Since
	default:
		s.Reason, s.Fault = to.Reason, to.Fault
		return
	}
	s.Change, s.loggedAt = to, time.Now()
	select {
	case s.changed <- struct{}{}:
	default:
	}
	attrs = append([]any{"effect", to.Effect}, attrs...)
	if to.Reason != "" {
		attrs = append([]any{"reason", to.Reason}, attrs...)
	}
	write(string(to.State), attrs...)
}
