package forwarder

import (
	"maps"
	"sync"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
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

	// Oldest is the commit time of the oldest unfinished event, or zero if there is none.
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
	// The verdict must not turn green for the few seconds that each attempt takes.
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

	// AlreadyStored counts the events that were not published again, because they were at or before the
	// high-water mark.
	AlreadyStored int

	// Duplicates counts the events that were deduplicated by their ID.
	Duplicates int

	// Restored counts the events that were republished after the stream lost their messages, and
	// Lost those that had to be published from rows that were deleted.
	Restored int
	Lost     int

	// PostgresReconnects and NATSReconnects count how often the forwarder has become ready again after
	// losing that server. An outage counts once, however many attempts it takes.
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

// statusBoard holds the Status, and signals its changes. It has setters for the values that are
// merely displayed. The other parts of [reporting] maintain the rest.
type statusBoard struct {
	// announce signals both channels: one for the state reporter, and one for [Forwarder.Changed].
	unreported chan struct{}
	changed    chan struct{}

	// mu also guards the fields of the other parts, so that a snapshot never shows half a change.
	mu     sync.Mutex
	status Status
}

func newStatusBoard() *statusBoard {
	return &statusBoard{
		unreported: make(chan struct{}, 1),
		changed:    make(chan struct{}, 1),
		status: Status{
			Change:   Change{State: Connecting},
			Counters: Counters{DeadLetters: map[string]int{}},
		},
	}
}

func (b *statusBoard) snapshot() Status {
	b.mu.Lock()
	defer b.mu.Unlock()

	status := b.status
	status.DeadLetters = maps.Clone(status.DeadLetters)

	return status
}

// update modifies the status under the lock. Only the parts of [reporting] call it.
func (b *statusBoard) update(modify func(*Status)) {
	b.mu.Lock()
	defer b.mu.Unlock()

	modify(&b.status)
}

func (b *statusBoard) setOldest(commitTime time.Time) {
	b.update(func(s *Status) { s.Oldest = commitTime })
}

func (b *statusBoard) setPrimary(primary ledger.Primary) {
	b.update(func(s *Status) { s.Primary = primary })
}

func (b *statusBoard) setProgress(progress ledger.Progress) {
	b.update(func(s *Status) { s.Progress = progress })
	notify(b.unreported)
}

// announce makes it known that the forwarder has changed its state, or something in PostgreSQL.
func (b *statusBoard) announce() {
	notify(b.unreported)
	notify(b.changed)
}

func (b *statusBoard) setWalsenderPID(pid uint32) {
	b.update(func(s *Status) { s.WalsenderPID = pid })
}
