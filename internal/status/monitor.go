package status

import (
	"context"
	"sync"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
)

const (
	// pollInterval is the time between reads of the servers if no client requests one.
	pollInterval = 2 * time.Second

	// minRefreshInterval limits the load that unauthenticated HTTP clients can put on the servers.
	minRefreshInterval = time.Second

	// refreshTimeout is how long Refresh waits for the servers.
	refreshTimeout = 2 * time.Second

	// viewerTimeout is how long after a Refresh the backlog is still counted. Counting is too
	// expensive to do when no client is watching.
	viewerTimeout = 10 * time.Second
)

// serverReader is implemented by [Reader].
type serverReader interface {
	readServers(ctx context.Context, countBacklog bool) Document
	Close()
}

// Monitor keeps the document of a running forwarder up to date. It is safe for concurrent use.
type Monitor struct {
	reader          serverReader
	forwarderStatus func() forwarder.Status
	process         Process

	// refreshRequests carries channels that Run closes after its next read.
	refreshRequests chan chan struct{}

	mu          sync.Mutex
	lastRead    Document
	refreshedAt time.Time
	history     []Sample
}

// NewMonitor returns a monitor for f. It takes ownership of the reader.
func NewMonitor(reader *Reader, f *forwarder.Forwarder, version, revision string) *Monitor {
	return &Monitor{
		reader:          reader,
		forwarderStatus: f.Status,
		process: Process{
			Host:      f.Name(),
			Version:   version,
			Revision:  revision,
			StartedAt: time.Now(),
		},
		refreshRequests: make(chan chan struct{}),
		lastRead:        reader.newDocument(),
	}
}

// Run polls the servers and records the history until ctx is canceled.
func (m *Monitor) Run(ctx context.Context) {
	defer m.reader.Close()

	// The history has its own goroutine so that it continues while a server is unresponsive.
	var recorder sync.WaitGroup
	recorder.Go(func() { m.recordHistory(ctx) })
	defer recorder.Wait()

	m.poll(ctx)

	for {
		select {
		case done := <-m.refreshRequests:
			m.poll(ctx)
			close(done)
		case <-time.After(pollInterval):
			m.poll(ctx)
		case <-ctx.Done():
			return
		}
	}
}

func (m *Monitor) poll(ctx context.Context) {
	m.mu.Lock()
	hasViewer := time.Since(m.refreshedAt) < viewerTimeout
	m.mu.Unlock()

	countBacklog := hasViewer && !isKeepingUp(m.forwarderStatus())
	d := m.reader.readServers(ctx, countBacklog)

	m.mu.Lock()
	m.lastRead = d
	m.mu.Unlock()
}

// Refresh rereads the servers and waits up to two seconds for the result. It does nothing if the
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

// Document combines the last read of the servers with the forwarder's current state. It performs
// no I/O.
func (m *Monitor) Document() Document {
	m.mu.Lock()
	d := m.lastRead
	m.mu.Unlock()

	process := m.process
	process.Forwarder = m.forwarderStatus()

	d.At = time.Now()
	d.addProcess(process)
	d.diagnose()

	return d
}

// addProcess adds the local forwarder, whose state is more recent than the last read of the servers.
func (d *Document) addProcess(process Process) {
	local := process.Forwarder
	isStreaming := local.State == forwarder.Streaming
	isHealthy := isStreaming || local.State == forwarder.Standby
	holdsSlot := d.Slot.Active && uint32(orZero(d.Slot.ActivePID)) == local.WalsenderPID

	process.Leads = isStreaming || holdsSlot
	process.Ready = isHealthy && !d.findings.Has(fault.CodeSlotUnreserved)
	d.Process = &process

	if process.Leads {
		d.Leader = &process.Host
		d.receipts.failure = local.ReceiptError
	}

	// Without a backlog, the only undelivered events are those in flight.
	appearsIdle := isStreaming && local.Oldest.IsZero() && d.WaitingEvents == nil
	if appearsIdle || isKeepingUp(local) {
		d.Flow = Flow{
			EventsPerSecond: d.EventsPerSecond,
			WaitingEvents:   new(int64(local.InFlight)),
		}
	}

	if !local.Oldest.IsZero() {
		d.OldestSeconds = new(max(0, d.At.Sub(local.Oldest).Seconds()))
	}
}

// isKeepingUp reports whether the forwarder has delivered an event that was committed only moments
// ago, which rules out a backlog.
func isKeepingUp(local forwarder.Status) bool {
	newest := local.Events[0]
	secondsSinceCommit := time.Since(newest.StoredAt).Seconds() + newest.DelaySeconds

	return local.State == forwarder.Streaming && secondsSinceCommit < backlogAge.Seconds()
}
