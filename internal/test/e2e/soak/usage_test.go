//go:build soak

package soak

import (
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
)

const (
	samplesPerRound = 5
	sampleInterval  = time.Second
)

// gauge is a quantity that must not grow with time.
type gauge struct {
	name string
	read func() float64

	// warmUp is how long it takes to reach its normal level.
	warmUp time.Duration

	// The median of the last third may exceed that of the middle third by a fraction plus a
	// constant. Steady growth from zero would exceed it by two thirds.
	fraction float64
	constant float64

	// thirds holds the samples from each third of the test.
	thirds [3][]float64
}

// usage samples the resources of a chain between faults.
type usage struct {
	chain     *chain
	startedAt time.Time
	duration  time.Duration
	gauges    []*gauge
}

func newUsage(c *chain, duration time.Duration) *usage {
	// Prune runs once per retention period, and keeps receipts for five minutes.
	gauges := slices.Concat(
		processGauges(c.forwarders),
		processGauges(c.consumers),
		c.connectionGauges(),
		c.tableGauges("outbox", 3*soakRetention),
		c.tableGauges("outbox_cdc.outbox_receipt", 5*time.Minute+2*soakRetention),
	)

	return &usage{chain: c, startedAt: time.Now(), duration: duration, gauges: gauges}
}

const kibibyte = 1024

func processGauges(s *service) []*gauge {
	metric := func(series string, unit float64) func() float64 {
		return func() float64 {
			value := s.steady.Metric(series)
			if value == e2e.MetricAbsent {
				s.steady.TB.Fatalf("the %s does not report %s", s.name, series)
			}

			return value / unit
		}
	}

	// The heap size at which the next collection starts is proportional to the live heap.
	return []*gauge{
		{name: s.name + " RSS, KiB", read: metric("process_resident_memory_bytes", kibibyte), warmUp: time.Minute, fraction: 0.15},
		{name: s.name + " heap goal, KiB", read: metric("go_memstats_next_gc_bytes", kibibyte), warmUp: time.Minute, fraction: 0.25},
		{name: s.name + " goroutines", read: metric("go_goroutines", 1), constant: 3},
		{name: s.name + " file descriptors", read: metric("process_open_fds", 1), constant: 2},
	}
}

func (c *chain) connectionGauges() []*gauge {
	const connectionsSQL = "SELECT count(*) FROM pg_stat_activity WHERE backend_type IN ('client backend', 'walsender')"

	// Connection pools grow and shrink on demand.
	return []*gauge{
		{name: "PostgreSQL connections", read: c.queryNumber(connectionsSQL), constant: 4},
		{name: "NATS connections", read: c.natsConnections, constant: 1},
	}
}

func (c *chain) tableGauges(table string, warmUp time.Duration) []*gauge {
	rows := c.queryNumber("SELECT count(*) FROM " + table)
	size := c.queryNumber("SELECT pg_total_relation_size($1::text::regclass) / 1024", table)

	return []*gauge{
		{name: table + " rows", read: rows, warmUp: warmUp, fraction: 0.3},
		{name: table + " size, KiB", read: size, warmUp: warmUp, fraction: 0.3},
	}
}

func (c *chain) queryNumber(sql string, args ...any) func() float64 {
	return func() float64 {
		number, err := strconv.ParseFloat(c.Value(sql, args...), 64)
		if err != nil {
			c.TB.Fatal(err)
		}

		return number
	}
}

func (c *chain) natsConnections() float64 {
	monitor := &e2e.Forwarder{TB: c.TB, URL: c.monitorURL}
	_, body := monitor.Get("/varz")

	var server struct{ Connections float64 }
	if err := json.Unmarshal([]byte(body), &server); err != nil {
		c.TB.Fatalf("GET /varz: %v: %s", err, body)
	}

	return server.Connections
}

func (u *usage) elapsed() time.Duration { return time.Since(u.startedAt) }

// observe lets the chain run undisturbed for a few seconds, and samples every gauge.
func (u *usage) observe() {
	for range samplesPerRound {
		e2e.Pause(u.chain.TB.Context(), sampleInterval)

		third := min(3*u.elapsed()/u.duration, 2)
		for _, g := range u.gauges {
			g.thirds[third] = append(g.thirds[third], g.read())
		}
	}
}

// expectFlat logs the gauges, and checks those that had warmed up within the first third.
func (u *usage) expectFlat() {
	tb := u.chain.TB

	var report strings.Builder
	table := tabwriter.NewWriter(&report, 0, 0, 2, ' ', 0)
	_, _ = fmt.Fprintln(table, "median (maximum)\tfirst third\tmiddle third\tlast third\tverdict")

	for _, g := range u.gauges {
		if slices.ContainsFunc(g.thirds[:], func(samples []float64) bool { return len(samples) == 0 }) {
			tb.Fatalf("a third of the test has no samples: %s is too short", u.duration)
		}

		middle := median(g.thirds[1])
		last := median(g.thirds[2])
		limit := middle*(1+g.fraction) + g.constant

		verdict := "flat"
		if g.warmUp > u.duration/3 {
			verdict = fmt.Sprintf("not checked: needs %s", 3*g.warmUp)
		} else if last > limit {
			verdict = "growing"
			tb.Errorf("%s: grew from %.0f to %.0f, want at most %.0f", g.name, middle, last, limit)
		}

		row := []string{g.name}
		for _, samples := range g.thirds {
			row = append(row, fmt.Sprintf("%.0f (%.0f)", median(samples), slices.Max(samples)))
		}
		_, _ = fmt.Fprintln(table, strings.Join(append(row, verdict), "\t"))
	}

	_ = table.Flush() // Writing to a strings.Builder cannot fail.
	tb.Logf("resource usage:\n%s", report.String())
}

func median(samples []float64) float64 {
	return slices.Sorted(slices.Values(samples))[len(samples)/2]
}
