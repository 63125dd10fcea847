package status

import (
	"cmp"
	"context"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
)

const (
	readEvery  = 2 * time.Second
	refreshMax = 2 * time.Second // how long a request waits for the servers
	pointsKept = int(15 * time.Minute / readEvery)
	viewedFor  = 10 * time.Second // after a request, what waits is counted for so long
)

// Monitor keeps the document of a running forwarder up to date. Any goroutine may call its methods.
type Monitor struct {
	reader    *Reader
	forwarder *forwarder.Forwarder
	process   Process
	requests  chan chan struct{} // each is closed when the servers were asked

	mu      sync.Mutex
	last    Document // without the forwarder's part
	history []Point
}

// NewMonitor returns a monitor that takes the reader over.
func NewMonitor(r *Reader, f *forwarder.Forwarder, version, revision string) *Monitor {
	host, _ := os.Hostname() // it is only shown
	return &Monitor{
		reader: r, forwarder: f, requests: make(chan chan struct{}), last: r.blank(),
		process: Process{Host: host, Version: version, Revision: revision, StartedAt: time.Now()},
	}
}

// Run asks the servers and keeps the history until ctx ends.
func (m *Monitor) Run(ctx context.Context) {
	var recording sync.WaitGroup
	defer recording.Wait()
	defer m.reader.Close()
	// Owns the history, which goes on while a server is silent.
	recording.Go(func() { m.record(ctx) })
	var viewedAt time.Time
	for done := make(chan struct{}); ctx.Err() == nil; {
		d := m.reader.read(ctx, time.Since(viewedAt) < viewedFor && !keepsUp(m.forwarder.Status()))
		m.mu.Lock()
		m.last = d
		m.mu.Unlock()
		close(done)
		select {
		case done = <-m.requests:
			viewedAt = time.Now()
		case <-time.After(readEvery):
			done = make(chan struct{})
		case <-ctx.Done():
		}
	}
}

// keepsUp reports whether the forwarder has just delivered a new event. Then nobody needs to count what waits.
func keepsUp(s forwarder.Status) bool {
	return s.State == forwarder.Streaming && time.Since(s.Events[0].StoredAt).Seconds()+s.Events[0].DelaySeconds < behindAfter.Seconds()
}

// Refresh asks the servers now. It blocks for 2 s at most.
func (m *Monitor) Refresh() {
	done, timeout := make(chan struct{}), time.After(refreshMax)
	select {
	case m.requests <- done:
		select {
		case <-done:
		case <-timeout:
		}
	case <-timeout:
	}
}

// Document joins the last answers of the servers with what the forwarder does now. It never blocks.
func (m *Monitor) Document() Document {
	m.mu.Lock()
	d, p, s := m.last, m.process, m.forwarder.Status()
	m.mu.Unlock()
	p.Forwarder = s
	p.Leads = s.State == forwarder.Streaming || d.Slot.Active && uint32(value(d.Slot.ActivePID)) == s.WalsenderPID
	p.Ready = (s.State == forwarder.Streaming || s.State == forwarder.Standby) && !d.findings.Has(codeAtRisk)
	d.At, d.Process = time.Now(), &p
	if p.Leads {
		d.Leader = &p.Host
		d.receipts.failure = s.ReceiptError
	}
	if keepsUp(s) || s.State == forwarder.Streaming && s.Oldest.IsZero() && d.WaitingEvents == nil {
		d.Flow = Flow{EventsPerSecond: d.EventsPerSecond, WaitingEvents: new(int64(s.InFlight))}
	}
	if !s.Oldest.IsZero() {
		d.OldestSeconds = new(max(0, d.At.Sub(s.Oldest).Seconds()))
	}
	d.decide()
	return d
}

// Live returns the Document with what the page wants. Its history begins after a time in Unix seconds.
func (m *Monitor) Live(after int64) Document {
	d := m.Document()
	s := d.Process.Forwarder
	d.Live = &Live{
		Letters: append([]deadletter.Record{}, d.letters...),
		Events:  slices.DeleteFunc(s.Events[:], func(e forwarder.Event) bool { return e.StoredAt.IsZero() }),
	}
	levels := map[forwarder.State]string{forwarder.Streaming: ok, forwarder.Retrying: broken, forwarder.Failed: broken}
	for _, c := range append([]forwarder.Change{s.Change}, s.Earlier...) {
		d.Changes = append(d.Changes, Change{c.Since, c.State, cmp.Or(levels[c.State], quiet), sentences(c.Reason, c.Effect)})
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	d.History = slices.DeleteFunc(append([]Point{}, m.history...), func(p Point) bool { return p.Time <= after })
	return d
}

func (m *Monitor) record(ctx context.Context) {
	var before forwarder.Counters
	for every := time.Tick(readEvery); ; {
		select {
		case <-every:
		case <-ctx.Done():
			return
		}
		d := m.Document()
		now := d.Process.Forwarder.Counters
		m.mu.Lock()
		m.history = append(m.history[max(0, len(m.history)-pointsKept):], Point{
			Time: d.At.Unix(), EventsPerSecond: d.EventsPerSecond, RetainedBytes: d.Slot.RetainedBytes,
			DelayP50: quantile(0.5, before, now), DelayP99: cmp.Or(quantile(0.99, before, now), d.OldestSeconds),
		})
		m.mu.Unlock()
		before = now
	}
}

// quantile estimates the delay of the events between two moments, as histogram_quantile of Prometheus does.
// It is nil if there were none, or if they were later than the highest bound.
func quantile(q float64, before, now forwarder.Counters) *float64 {
	rank, lower := q*float64(now.Published-before.Published), 0.0
	for i, upper := range forwarder.DelayBounds {
		n := float64(now.Delays[i] - before.Delays[i])
		if n > 0 && rank <= n {
			return new(lower + (upper-lower)*rank/n)
		}
		rank, lower = rank-n, upper
	}
	return nil
}
