package status

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

const (
	// pollInterval is the time between observations if nothing requests one.
	pollInterval = 5 * time.Second

	// minPollInterval limits the observations that a forwarder causes by changing its state.
	minPollInterval = 100 * time.Millisecond

	// minRefreshInterval limits the load that unauthenticated HTTP clients can put on the servers.
	minRefreshInterval = time.Second

	// refreshTimeout is how long Refresh waits for the servers.
	refreshTimeout = 2 * time.Second

	// viewerTimeout is how long after a Refresh someone is assumed to be watching.
	viewerTimeout = 10 * time.Second

	// stallReminderInterval is how often a lasting stall is logged.
	stallReminderInterval = time.Minute
)

// observer is implemented by [Observer].
type observer interface {
	Observe(ctx context.Context, audience Audience) Snapshot
	reportHoles(ctx context.Context, item ledger.DamageItem) error
	recordStream(ctx context.Context, recorded stream.Config) (stream.Config, error)
}

// monitored is implemented by [forwarder.Forwarder].
type monitored interface {
	Status() forwarder.Status
	Changed() <-chan struct{}
	Review(inspection forwarder.Inspection)
	SetProgress(progress ledger.Progress)
}

// Monitor observes the servers on behalf of a running forwarder. It is safe for concurrent use.
type Monitor struct {
	observer  observer
	forwarder monitored
	process   Process
	log       *slog.Logger

	// refreshRequests carries channels that Run closes after its next observation.
	refreshRequests chan chan struct{}

	// Only Run uses these. stallLoggedAt is zero unless a stall has been logged, and lasts.
	loggedWarnings       rules.Findings
	loggedDamage         ledger.Damage
	stallLoggedAt        time.Time
	hasLoggedStandbyWait bool
	recordedStream       stream.Config

	mu          sync.Mutex
	snapshot    Snapshot
	refreshedAt time.Time
	history     []Sample
}

// NewMonitor returns a monitor for f. Only the monitor may use the observer until Run has returned.
func NewMonitor(o *Observer, f *forwarder.Forwarder, version, revision string, log *slog.Logger) *Monitor {
	return &Monitor{
		observer:        o,
		forwarder:       f,
		process:         Process{Host: f.Name(), Version: version, Revision: revision, StartedAt: time.Now()},
		log:             log.With("forwarder", f.Name()),
		refreshRequests: make(chan chan struct{}),
		snapshot:        Snapshot{Outbox: o.Outbox, PostgresAddress: o.postgresAddress(), NATSAddress: o.natsAddress()},
	}
}

// Run observes the servers and records the history until ctx is canceled.
func (m *Monitor) Run(ctx context.Context) {
	// The history has its own goroutine so that it continues while a server is unresponsive.
	var recorder sync.WaitGroup
	recorder.Go(func() { m.recordHistory(ctx) })
	defer recorder.Wait()

	due := time.NewTimer(pollInterval)
	defer due.Stop()

	for ctx.Err() == nil {
		var done chan struct{}

		select {
		case done = <-m.refreshRequests:
		case <-m.forwarder.Changed():
		case <-due.C:
		case <-ctx.Done():
			return
		}

		due.Reset(pollInterval)
		m.observe(ctx)

		if done != nil {
			close(done)
		}

		select {
		case <-time.After(minPollInterval):
		case <-ctx.Done():
		}
	}
}

func (m *Monitor) observe(ctx context.Context) {
	snapshot := m.observer.Observe(ctx, m.audience())
	if ctx.Err() != nil {
		return
	}

	m.mu.Lock()
	m.snapshot = snapshot
	m.mu.Unlock()

	d := m.Document()

	m.forwarder.Review(snapshot.Inspection())
	m.forwarder.SetProgress(d.progress)

	m.logWarnings(snapshot)
	m.reportHoles(ctx, d, snapshot)
	m.logStall(d, snapshot)
	m.logStandbyWait(d, snapshot)

	m.recordStream(ctx, d, snapshot)
}

func (m *Monitor) audience() Audience {
	m.mu.Lock()
	defer m.mu.Unlock()

	if time.Since(m.refreshedAt) < viewerTimeout {
		return Viewer
	}

	return Unattended
}

// logWarnings logs each warning about the setup when it appears.
func (m *Monitor) logWarnings(s Snapshot) {
	if s.Inspection().Err != nil {
		return
	}

	for _, warning := range s.Findings.Warnings() {
		if !slices.Contains(m.loggedWarnings, warning) {
			m.log.Warn("check the setup", "finding", warning.Message, "code", warning.Code, "hint", warning.Fix)
		}
	}

	m.loggedWarnings = s.Findings
}

// reportHoles has the leader log and record holes when they appear. The forwarder logs all other damage itself.
func (m *Monitor) reportHoles(ctx context.Context, d Document, s Snapshot) {
	if s.StreamDamage == nil || !d.Process.Leads {
		return
	}

	for _, item := range s.StreamDamage {
		isLogged := slices.ContainsFunc(m.loggedDamage, func(logged ledger.DamageItem) bool { return logged.ID == item.ID })
		if isLogged || item.Cause != ledger.CauseHole {
			continue
		}

		cause := fault.Classify(ledger.Damage{item}.Err(s.Outbox))
		m.log.Error("hole found", "code", cause.Code, "events", item.Events, "event_ids", item.EventIDs,
			"reason", item.Reason, "hint", cause.Hint)

		if err := m.observer.reportHoles(ctx, item); err != nil {
			m.log.Debug("cannot record the holes", "error", err.Error())
		}
	}

	m.loggedDamage = s.StreamDamage
}

// logStall logs a stall that the forwarder is not aware of. The forwarder logs its own failures.
func (m *Monitor) logStall(d Document, s Snapshot) {
	isStalled := d.IsStalled() && d.Process.Leads && d.Process.Forwarder.Fault == nil

	switch {
	case isStalled && time.Since(m.stallLoggedAt) >= stallReminderInterval:
		m.stallLoggedAt = time.Now()
		m.log.Error("stalled", "reason", d.Reason, "effect", "new events wait in PostgreSQL",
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

// Refresh observes the servers anew and waits up to two seconds for the result. It does nothing if the
// previous refresh began less than a second ago.
func (m *Monitor) Refresh() {
	if !m.allowRefresh() {
		return
	}

	done := make(chan struct{})
	timeout := time.After(refreshTimeout)

	select {
	case m.refreshRequests <- done:
	case <-timeout:
		return
	}

	select {
	case <-done:
	case <-timeout:
	}
}

func (m *Monitor) allowRefresh() bool {
	m.mu.Lock()
	defer m.mu.Unlock()

	if time.Since(m.refreshedAt) < minRefreshInterval {
		return false
	}
	m.refreshedAt = time.Now()

	return true
}

// Document diagnoses the last snapshot together with the forwarder's current state. It performs no I/O.
func (m *Monitor) Document() Document {
	process := m.process
	process.Forwarder = m.forwarder.Status()

	return Diagnose(time.Now(), m.lastSnapshot(), &process)
}

func (m *Monitor) lastSnapshot() Snapshot {
	m.mu.Lock()
	defer m.mu.Unlock()

	return m.snapshot
}
