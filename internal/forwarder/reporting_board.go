package forwarder

import (
	"maps"
	"sync"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// statusBoard holds the Status, which the goroutines of a session write and any other may read, and
// signals its changes. It has setters for the values that are merely displayed. The other parts of
// [reporting] maintain the rest.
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

// announce makes it known that the forwarder has changed its state, or something in PostgreSQL.
func (b *statusBoard) announce() {
	notify(b.unreported)
	notify(b.changed)
}

func (b *statusBoard) setConfirmedLSN(lsn pglogrepl.LSN) {
	b.update(func(s *Status) { s.ConfirmedLSN = lsn })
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

func (b *statusBoard) setWalsenderPID(pid uint32) {
	b.update(func(s *Status) { s.WalsenderPID = pid })
}

func (b *statusBoard) setWaitingForStandby(since time.Time) {
	b.update(func(s *Status) { s.WaitingForStandbySince = since })
	b.announce()
}

// inheritFailure records whether the previous leader has reported a failure that may recur.
func (b *statusBoard) inheritFailure(report ledger.LeaderReport) {
	b.update(func(s *Status) { s.hasInheritedFailure = InheritedReport(report).Reason != "" })
}
