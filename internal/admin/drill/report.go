package drill

import (
	"fmt"
	"io"
	"strings"
	"sync"
	"time"
)

// Report is the result of a drill. Delays and latencies are in seconds.
type Report struct {
	Events int64 `json:"events"`
	Findings

	// Repaired counts the events that the drill made the slot miss and that the recover command republished.
	Repaired int64 `json:"repaired"`

	LongestDelay    float64 `json:"longest_delay_seconds"`
	EventsPerSecond float64 `json:"events_per_second"`

	// The percentiles exclude events that a fault delayed.
	LatencyP50 float64 `json:"latency_p50_seconds"`
	LatencyP99 float64 `json:"latency_p99_seconds"`

	// Caveat explains what Failovers do not show. It is empty if there were none.
	Failovers []Failover `json:"failovers"`
	Caveat    string     `json:"caveat,omitempty"`

	Leftovers []Leftover `json:"leftovers"`

	Timeline []Entry `json:"timeline"`
	OK       bool    `json:"ok"`
}

// Entry is an incident on the timeline, and its effect on delivery.
type Entry struct {
	At     time.Time `json:"at"`
	What   string    `json:"what"`
	Effect string    `json:"effect"`
}

// String summarizes the report in two lines, followed by any failovers and leftovers.
func (r Report) String() string {
	result := fmt.Sprintf("All %d events are in the stream, once and in order.", r.Events)
	if r.Repaired > 0 {
		result = fmt.Sprintf("All %d events are in the stream, once and in order, except "+
			"that the %d that the drill made the slot skip follow newer ones, as expected.", r.Events, r.Repaired)
	}
	if !r.OK {
		result = fmt.Sprintf("FAILED: of %d events, %s.", r.Events, r.Findings)
	}

	summary := fmt.Sprintf("%s\nLongest delay %.1f s. Latency between faults: p50 %.0f ms, p99 %.0f ms. %.0f events per second.",
		result, r.LongestDelay, 1000*r.LatencyP50, 1000*r.LatencyP99, r.EventsPerSecond)

	lines := []string{summary}
	for _, failover := range r.Failovers {
		lines = append(lines, failover.String())
	}
	if r.Caveat != "" {
		lines = append(lines, r.Caveat)
	}
	for _, leftover := range r.Leftovers {
		lines = append(lines, leftover.String())
	}

	return strings.Join(lines, "\n")
}

// timeline records incidents and prints them as they happen. It is safe for concurrent use.
type timeline struct {
	mu      sync.Mutex
	out     io.Writer
	entries []Entry
}

// addf records an incident and returns its index for setEffect.
func (t *timeline) addf(format string, args ...any) int {
	t.mu.Lock()
	defer t.mu.Unlock()

	entry := Entry{At: time.Now(), What: fmt.Sprintf(format, args...)}
	t.entries = append(t.entries, entry)
	t.printLine(entry.At.Format(time.TimeOnly) + "  " + entry.What)

	return len(t.entries) - 1
}

func (t *timeline) setEffect(index int, effect string) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.entries[index].Effect = effect
	t.printLine("  " + effect)
}

// finish prints the summary and returns all entries.
func (t *timeline) finish(summary string) []Entry {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.printLine(summary)

	return t.entries
}

// printLine ignores write errors, which must not abort the drill.
func (t *timeline) printLine(line string) {
	_, _ = fmt.Fprintln(t.out, line)
}
