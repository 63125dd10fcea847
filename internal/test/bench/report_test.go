package bench

import (
	"fmt"
	"maps"
	"slices"
	"testing"
)

// A metric is the name and unit of a figure.
type metric string

const (
	drainRate   metric = "events/s"
	programCPU  metric = "CPU µs/event, program"
	postgresCPU metric = "CPU µs/event, PostgreSQL"
	natsCPU     metric = "CPU µs/event, NATS"
	walPerEvent metric = "WAL bytes/event"
	peakMemory  metric = "peak MiB"
	latencyP50  metric = "p50 ms"
	latencyP99  metric = "p99 ms"
)

// figures are the outcome of one run.
type figures map[metric]float64

// A series holds one subject's runs, in the order of the rounds.
type series struct {
	name string
	runs []figures
}

func (s series) values(m metric) []float64 {
	var values []float64
	for _, run := range s.runs {
		if value, ok := run[m]; ok {
			values = append(values, value)
		}
	}
	return values
}

// summarize returns the median, except for memory and for the time of a takeover. Their limits apply to the worst run.
func (m metric) summarize(values []float64) float64 {
	if m == peakMemory || m == firstEventTime {
		return slices.Max(values)
	}
	return quantile(values, 0.5)
}

// quantile interpolates linearly between the two nearest values.
func quantile(values []float64, q float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	rank := q * float64(len(sorted)-1)
	low := int(rank)
	high := min(low+1, len(sorted)-1)
	return sorted[low] + (rank-float64(low))*(sorted[high]-sorted[low])
}

// A target is a limit on a metric of the first series, possibly relative to the second. Targets
// are written without field names, to be read as a sentence: {drainRate, percentOf, atLeast, 90}
// means that the drain rate, as a percentage of the second series, is at least 90.
type target struct {
	metric   metric
	relation relation
	bound    bound
	limit    float64
}

type relation string

const (
	absolute  relation = ""
	percentOf relation = "as % of"
	above     relation = "above"
)

type bound string

const (
	atLeast bound = "at least"
	atMost  bound = "at most"
)

// verdict returns a line with the figure, its range over the rounds, and the target.
func (t target) verdict(results []series) (line string, met bool) {
	label := string(t.metric)
	values := results[0].values(t.metric)

	if t.relation != absolute {
		label = fmt.Sprintf("%s %s %q", t.metric, t.relation, results[1].name)
		for round, reference := range results[1].values(t.metric) {
			if t.relation == percentOf {
				values[round] *= 100 / reference
			} else {
				values[round] -= reference
			}
		}
	}

	figure := t.metric.summarize(values)
	met = figure <= t.limit
	if t.bound == atLeast {
		met = figure >= t.limit
	}
	outcome := "MISSED"
	if met {
		outcome = "met"
	}

	return fmt.Sprintf("%s: %.1f (%.1f to %.1f); target %s %.4g: %s",
		label, figure, slices.Min(values), slices.Max(values), t.bound, t.limit, outcome), met
}

// report prints a column for each series, followed by a line for each target.
func report(b *testing.B, results []series, targets ...target) {
	b.ReportMetric(0, "ns/op") // Suppresses the benchmark's own duration, which means nothing.
	fmt.Printf("\n%s (runs: %d)\n", b.Name(), len(results[0].runs))

	fmt.Printf("  %-28s", "")
	for _, s := range results {
		fmt.Printf("%18s", s.name)
	}
	for _, m := range slices.Sorted(maps.Keys(results[0].runs[0])) {
		fmt.Printf("\n  %-28s", m)
		for _, s := range results {
			cell := "-"
			if values := s.values(m); len(values) > 0 {
				cell = fmt.Sprintf("%.2f", m.summarize(values))
			}
			fmt.Printf("%18s", cell)
		}
	}
	fmt.Println()

	for _, t := range targets {
		line, _ := t.verdict(results)
		fmt.Printf("  => %s\n", line)
	}
}

// enforce is like report, but a missed target fails the benchmark.
func enforce(b *testing.B, results []series, targets ...target) {
	report(b, results, targets...)

	for _, t := range targets {
		if line, met := t.verdict(results); !met {
			b.Error(line)
		}
	}
}
