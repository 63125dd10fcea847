package drill

import (
	"slices"
	"sync"
	"time"
)

const maxLatencySamples = 1_000_000

// recorder checks the order of the drill's events as they arrive in the stream, and measures their
// latency. The stream's consumer adds events while the scenarios poll the progress, so it is safe for
// concurrent use.
type recorder struct {
	mu           sync.Mutex
	checker      *Checker
	newestEvent  time.Time
	longestDelay time.Duration

	// Latencies are sampled only for events written after healthySince, and not during a fault.
	isInFault    bool
	healthySince time.Time
	latencies    []time.Duration
}

// progress is a snapshot of a recorder and its Checker.
type progress struct {
	highest  int64 // the highest event number that has arrived
	findings Findings
	missed   span  // the events that the drill made the slot miss and that have yet to arrive
	repaired int64 // the number of missed events that have arrived

	// newestEvent is when the event that arrived last was written.
	newestEvent time.Time
}

func newRecorder(start time.Time) *recorder {
	return &recorder{checker: NewChecker(), newestEvent: start, healthySince: start}
}

func (r *recorder) add(e event) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.checker.Add(e.Number)
	r.newestEvent = time.UnixMicro(e.WrittenAt)

	latency := time.Since(r.newestEvent)
	r.longestDelay = max(r.longestDelay, latency)

	undisturbed := !r.isInFault && r.newestEvent.After(r.healthySince)
	if undisturbed && len(r.latencies) < maxLatencySamples {
		r.latencies = append(r.latencies, latency)
	}
}

// addOutage counts an outage as a delay. No event shows all of it if PostgreSQL has accepted none meanwhile.
func (r *recorder) addOutage(duration time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.longestDelay = max(r.longestDelay, duration)
}

// beginFault suspends the sampling of latencies until endFault, so that the percentiles describe normal delivery.
func (r *recorder) beginFault() {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.isInFault = true
}

func (r *recorder) endFault() {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.isInFault = false
	r.healthySince = time.Now()
}

// allowLate announces that the outstanding events up to number last will arrive after newer ones.
func (r *recorder) allowLate(last int64) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.checker.allowLate(last)
}

func (r *recorder) progress() progress {
	r.mu.Lock()
	defer r.mu.Unlock()

	return progress{
		highest:     r.checker.highest,
		findings:    r.checker.findings,
		missed:      r.checker.missed,
		repaired:    r.checker.repaired,
		newestEvent: r.newestEvent,
	}
}

// report returns the result of a drill, without its timeline.
func (r *recorder) report(written int64, elapsed time.Duration) Report {
	r.mu.Lock()
	defer r.mu.Unlock()

	findings := r.checker.Findings(written)
	report := Report{
		Events:          written,
		Findings:        findings,
		Repaired:        r.checker.repaired,
		LongestDelay:    r.longestDelay.Seconds(),
		EventsPerSecond: float64(written) / elapsed.Seconds(),
		OK:              written > 0 && findings == Findings{},
	}

	if n := len(r.latencies); n > 0 {
		slices.Sort(r.latencies)
		report.LatencyP50 = r.latencies[n/2].Seconds()
		report.LatencyP99 = r.latencies[n*99/100].Seconds()
	}

	return report
}
