package web

import (
	"cmp"
	"net/http"
	"runtime"
	"strings"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
)

func metricsHandler(document func() status.Document) http.Handler {
	registry := prometheus.NewRegistry()
	registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}),
		prometheus.CollectorFunc(func(out chan<- prometheus.Metric) { scrape(out).collect(document()) }))
	return promhttp.HandlerFor(registry, promhttp.HandlerOpts{MaxRequestsInFlight: 4})
}

// scrape takes the metrics of one request. Their names and labels are part of the contract with users.
type scrape chan<- prometheus.Metric

func (out scrape) collect(d status.Document) {
	s := d.Process.Forwarder
	out.put("events_published_total", "Events that the stream stored and acknowledged.", float64(s.Published), nil)
	out.put("events_restored_total", "Events republished after the stream lost their messages.", float64(s.Restored), nil)
	out.put("events_lost_total", "Events that the stream lost and whose rows no longer exist.", float64(s.Lost), nil)
	out.putKnown("gap_events", "Rows that the slot has skipped and that have no receipt, as of the last audit.", d.GapEvents)
	out.put("publish_retries_total", "Messages sent again after a failure or a timeout.", float64(s.Retries), nil)
	out.putEach("events_skipped_total", "Events not stored again because the stream holds them.", "reason",
		map[string]int{"already-stored": s.AlreadyStored, "duplicate": s.Duplicates})
	out.putEach("dead_letters_total", "Events stored as a dead letter.", "reason", s.DeadLetters)
	out.putEach("reconnects_total", "Connections made again after one was lost.", "side",
		map[string]int{"postgres": s.PostgresReconnects, "nats": s.NATSReconnects})
	states := map[string]int{"connecting": 0, "standby": 0, "streaming": 0, "retrying": 0, "draining": 0, "stopped": 0, "failed": 0}
	states[string(s.State)] = 1
	out.putEach("state", "1 for the state of the forwarder, 0 for the others.", "state", states)
	out.put("in_flight_events", "Events published and not yet acknowledged.", float64(s.InFlight), nil)
	out.put("oldest_unacked_seconds", "Age of the oldest event that is not acknowledged. 0 when nothing waits.",
		max(0, d.At.Sub(cmp.Or(s.Oldest, d.At)).Seconds()), nil)
	out.putKnown("dead_letters", "Dead letters that are not resolved.", d.DeadLetters)
	out.putKnown("slot_lag_bytes", "Bytes of WAL that the slot has not confirmed.", d.Slot.LagBytes)
	out.putKnown("slot_retained_bytes", "Bytes of WAL that the server keeps for the slot.", d.Slot.RetainedBytes)
	out.putKnown("slot_safe_bytes", "Bytes of WAL that may be written before the slot can be lost.", d.Slot.SafeWALSize)
	if s.ConfirmedLSN != 0 {
		out.put("confirmed_lsn", "Position that the forwarder last confirmed to PostgreSQL, as a number.", float64(s.ConfirmedLSN), nil)
	}
	out.put("build_info", "Always 1. The labels name the build.", 1,
		prometheus.Labels{"version": d.Process.Version, "revision": d.Process.Revision, "goversion": runtime.Version()})

	buckets, below := map[float64]uint64{}, 0
	for i, bound := range forwarder.DelayBounds {
		below += s.Delays[i]
		buckets[bound] = uint64(below)
	}
	delay := prometheus.NewDesc("outbox_cdc_commit_to_ack_seconds", "Seconds from commit to acknowledgement, by two clocks.", nil, nil)
	out <- prometheus.MustNewConstHistogram(delay, uint64(s.Published), s.DelaySumSeconds, buckets)
}

func (out scrape) put(name, help string, value float64, labels prometheus.Labels) {
	kind := prometheus.GaugeValue
	if strings.HasSuffix(name, "_total") {
		kind = prometheus.CounterValue
	}
	out <- prometheus.MustNewConstMetric(prometheus.NewDesc("outbox_cdc_"+name, help, nil, labels), kind, value)
}

func (out scrape) putEach(name, help, label string, values map[string]int) {
	for key, value := range values {
		out.put(name, help, float64(value), prometheus.Labels{label: key})
	}
}

// putKnown leaves out a value that is not known.
func (out scrape) putKnown(name, help string, value *int64) {
	if value != nil {
		out.put(name, help, float64(*value), nil)
	}
}
