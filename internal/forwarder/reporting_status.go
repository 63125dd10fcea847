package forwarder

import (
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Status is a snapshot of a forwarder. The status document and the metrics are derived from it.
type Status struct {
	// Change is the current state.
	Change
	Counters

	// Earlier lists recent changes before the current one, newest first.
	Earlier []Change

	// Events lists the most recently published events, newest first. Unused elements are zero.
	Events [10]Event

	// InFlight is the number of events that are published but not yet acknowledged.
	InFlight int

	// Mode is the current publishing mode. It is empty until the forwarder first streams.
	Mode sink.Mode

	// Oldest is the commit time of the oldest unsettled event, or zero if there is none.
	Oldest time.Time

	// ConfirmedLSN is the last LSN that this process has confirmed to PostgreSQL.
	ConfirmedLSN pglogrepl.LSN

	// WalsenderPID identifies the connection on which this process last held the slot. It is zero
	// if the process has been a standby since.
	WalsenderPID uint32

	// ReceiptError explains why receipts cannot be written. It is empty if they can.
	ReceiptError string

	// AuditError explains why the audit keeps failing. It is empty if it does not.
	AuditError string
	AuditHint  string

	// Progress is the last value passed to [Forwarder.SetProgress].
	Progress ledger.Progress

	// Primary is the PostgreSQL server that this process has last connected to, and Failover the last one
	// that it has noticed. Either may be zero.
	Primary  ledger.Primary
	Failover ledger.Failover
}

// Report returns the status in the form in which a leader stores it.
func (s Status) Report(host, slot string) ledger.LeaderReport {
	if s.isRetryingUndecodable() {
		s.Change = s.previousChange()
	}

	// Stopping a forwarder does not fix what it has failed at.
	if previous := s.previousChange(); previous.State == Failed && (s.State == Draining || s.State == Stopped) {
		s.Fault = previous.Fault
	}

	report := ledger.LeaderReport{
		Host:         host,
		Slot:         slot,
		State:        string(s.State),
		Since:        s.Since,
		Primary:      s.Primary,
		Mode:         string(s.Mode),
		ReceiptError: s.ReceiptError,
		AuditError:   s.AuditError,
		AuditHint:    s.AuditHint,
		Progress:     s.Progress,
	}

	if s.Fault != nil {
		report.Code = s.Fault.Code
		report.Reason = s.Fault.Error()
		report.Hint = s.Fault.Hint
	}

	return report
}

// previousChange returns the change before the current state, or before the shutdown. It is zero if there is none.
func (s Status) previousChange() Change {
	for _, change := range s.Earlier {
		if change.State != Draining {
			return change
		}
	}

	return Change{}
}

// isRetryingUndecodable reports whether the forwarder streams after a failure to decode the slot, and has confirmed
// nothing since. Each attempt streams until the server fails again, which takes seconds for a huge row.
func (s Status) isRetryingUndecodable() bool {
	previous := s.previousChange()
	wasUndecodable := previous.Fault != nil && previous.Fault.Code == fault.CodeSlotUndecodable

	return s.State == Streaming && wasUndecodable && s.ConfirmedLSN <= previous.failedAtLSN
}

// DelayBounds are the upper bounds of the buckets in [Counters.Delays], in seconds. They range from
// a single event, which takes less than a millisecond, to the backlog after an outage.
var DelayBounds = [...]float64{.0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60, 300, 1800}

// Counters are totals since the start of the process.
type Counters struct {
	// Published counts the events that the stream has stored and acknowledged.
	Published int

	// Retries counts the messages that were resent after a failure.
	Retries int

	// AlreadyStored counts the events skipped because they were at or before the high-water mark.
	AlreadyStored int

	// Duplicates counts the events that were deduplicated by their ID.
	Duplicates int

	// Restored counts the events that were republished after the stream lost their messages, and
	// Lost those that had to be published from rows that were deleted.
	Restored int
	Lost     int

	PostgresReconnects int
	NATSReconnects     int

	// DeadLetters counts dead letters by reason code.
	DeadLetters map[string]int

	// Delays is a histogram of the time from commit to acknowledgement. Its buckets are not
	// cumulative, and the last one has no upper bound.
	Delays          [len(DelayBounds) + 1]int
	DelaySumSeconds float64
}

// Event is a published event, without its payload.
type Event struct {
	EventID      string    `json:"event_id"`
	Subject      string    `json:"subject"`
	StoredAt     time.Time `json:"stored_at"`
	Bytes        int       `json:"bytes"`
	DelaySeconds float64   `json:"delay_seconds"`
}

// statusTracker maintains the Status. It is safe for concurrent use. The methods that change the
// state are in state.go.
type statusTracker struct {
	log *slog.Logger

	// announce signals both channels: one for the state reporter, and one for [Forwarder.Changed].
	unreported chan struct{}
	changed    chan struct{}

	wasReady atomic.Bool

	// hasUsedNATS is set by the first connection that works.
	hasUsedNATS atomic.Bool

	// outbox is what hints refer to.
	outbox atomic.Pointer[definition.Outbox]

	mu                   sync.Mutex
	status               Status
	receiptErrorLoggedAt time.Time

	// logged is the last state that was logged, at loggedAt.
	logged   Change
	loggedAt time.Time

	// interruptedAt is when the forwarder ceased to be in Streaming or Standby. It is zero while it
	// is in one of them, and until the first failure.
	interruptedAt time.Time

	// failover is nil unless this process has yet to log the summary of one.
	failover *failover
}

func newStatusTracker(outbox definition.Outbox, log *slog.Logger) *statusTracker {
	t := &statusTracker{
		log:        log,
		unreported: make(chan struct{}, 1),
		changed:    make(chan struct{}, 1),
		status: Status{
			Change:   Change{State: Connecting},
			Counters: Counters{DeadLetters: map[string]int{}},
		},
	}
	t.setOutbox(outbox)

	return t
}

func (t *statusTracker) snapshot() Status {
	t.mu.Lock()
	defer t.mu.Unlock()

	status := t.status
	status.DeadLetters = maps.Clone(status.DeadLetters)

	return status
}

// hasBeenReady reports whether the forwarder has ever been in Streaming or Standby.
func (t *statusTracker) hasBeenReady() bool {
	return t.wasReady.Load()
}

// update modifies the status under the lock. Only the tracker's own methods call it.
func (t *statusTracker) update(modify func(*Status)) {
	t.mu.Lock()
	defer t.mu.Unlock()

	modify(&t.status)
}

func (t *statusTracker) setOldest(commitTime time.Time) {
	t.update(func(s *Status) { s.Oldest = commitTime })
}

func (t *statusTracker) setConfirmedLSN(lsn pglogrepl.LSN) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.status.ConfirmedLSN = lsn

	// The line is withheld until an attempt on an undecodable slot makes progress.
	if t.status.State == Streaming && t.logged.State != Streaming {
		t.logChange(t.status.Change, nil)
	}
}

func (t *statusTracker) setPrimary(primary ledger.Primary) {
	t.update(func(s *Status) { s.Primary = primary })
}

func (t *statusTracker) setProgress(progress ledger.Progress) {
	t.update(func(s *Status) { s.Progress = progress })
	notify(t.unreported)
}

// announce makes it known that the forwarder has changed its state, or something in PostgreSQL.
func (t *statusTracker) announce() {
	notify(t.unreported)
	notify(t.changed)
}

func (t *statusTracker) setWalsenderPID(pid uint32) {
	t.update(func(s *Status) { s.WalsenderPID = pid })
}

// setReceiptError records the result of writing receipts. It logs failures once per minute.
func (t *statusTracker) setReceiptError(err error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if err == nil {
		t.status.ReceiptError = ""
		return
	}

	t.status.ReceiptError, _ = t.describe(err)

	if time.Since(t.receiptErrorLoggedAt) >= reminderInterval {
		t.receiptErrorLoggedAt = time.Now()
		t.log.Warn("cannot write receipts", t.failureAttrs(err, "the slot does not advance, so it retains WAL")...)
	}
}

// failureAttrs describes the failure of a background task, which is retried. It includes the hint
// only if operator action is required.
func (t *statusTracker) failureAttrs(err error, effect string) []any {
	reason, hint := t.describe(err)

	attrs := []any{"reason", reason, "effect", effect}
	if fault.Classify(err).Class != fault.Transient {
		attrs = append(attrs, "hint", hint)
	}

	return attrs
}

// setAuditError records why the audit keeps failing, or nil if it has succeeded.
func (t *statusTracker) setAuditError(err error) {
	var reason, hint string
	if err != nil {
		reason, hint = t.describe(err)
	}

	t.update(func(s *Status) {
		s.AuditError = reason
		s.AuditHint = hint
	})
}

func (t *statusTracker) beginPublish(events int) {
	t.update(func(s *Status) { s.InFlight = events })
}

func (t *statusTracker) endPublish(retries int) {
	t.update(func(s *Status) {
		s.InFlight = 0
		s.Retries += retries
	})
}

// countPublished adds acknowledged events to the counters and to the list of recent events.
func (t *statusTracker) countPublished(stored []*entry, ackedAt time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.status.Published += len(stored)

	for _, e := range stored {
		delay := commitDelay(e, ackedAt).Seconds()
		bucket, _ := slices.BinarySearch(DelayBounds[:], delay)

		t.status.Delays[bucket]++
		t.status.DelaySumSeconds += delay
	}

	recent := t.status.Events[:]
	added := min(len(stored), len(recent))
	copy(recent[added:], recent)

	for i := range added {
		e := stored[len(stored)-1-i]
		recent[i] = Event{
			EventID:      e.message.EventID,
			Subject:      e.message.Subject,
			StoredAt:     ackedAt,
			Bytes:        len(e.message.Body()),
			DelaySeconds: commitDelay(e, ackedAt).Seconds(),
		}
	}
}

// commitDelay returns the time from commit to acknowledgement. The two are measured by different
// clocks, so a negative difference counts as zero.
func commitDelay(e *entry, ackedAt time.Time) time.Duration {
	return max(0, ackedAt.Sub(e.event.CommitTime))
}

func (t *statusTracker) countAlreadyStored(events int) {
	t.update(func(s *Status) { s.AlreadyStored += events })
	t.updateFailover(func(f *failover) { f.skipped += events })
}

func (t *statusTracker) countDuplicates(events int) {
	t.update(func(s *Status) { s.Duplicates += events })
}

func (t *statusTracker) countRestored(events int) {
	t.update(func(s *Status) { s.Restored += events })
}

func (t *statusTracker) countLost(events int) {
	t.update(func(s *Status) { s.Lost += events })
}

func (t *statusTracker) countDeadLetter(reasonCode string) {
	t.update(func(s *Status) { s.DeadLetters[reasonCode]++ })
}

func (t *statusTracker) countPostgresReconnect() {
	t.update(func(s *Status) { s.PostgresReconnects++ })
}

func (t *statusTracker) countNATSReconnect() {
	t.update(func(s *Status) { s.NATSReconnects++ })
}

func (t *statusTracker) setOutbox(outbox definition.Outbox) {
	t.outbox.Store(&outbox)
}

// command is [definition.Outbox.Command].
func (t *statusTracker) command(command string) string {
	return t.outbox.Load().Command(command)
}

// describe is [fault.Describe].
func (t *statusTracker) describe(err error) (message, hint string) {
	return fault.Describe(t.outbox.Load().CompleteHint(pg.Explain(err)), t.command("check"))
}
