package inboxprom

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/outbox-cdc/outbox-cdc/inbox"
)

// NewCollector returns a collector for the metrics of a consumer. Each metric has the labels consumer and stream,
// so the collectors of several consumers can share a registry. Collecting performs no I/O.
func NewCollector(consumer *inbox.Consumer) prometheus.Collector {
	return newCollector(consumer.Stats)
}

type collector struct {
	readStats func() inbox.Stats

	events, handlerSeconds, heldMessages, deadLetters, stalled *prometheus.Desc
}

func newCollector(readStats func() inbox.Stats) *collector {
	stats := readStats()
	constLabels := prometheus.Labels{"consumer": stats.Name, "stream": stats.Stream}

	describe := func(name, help string, labels ...string) *prometheus.Desc {
		return prometheus.NewDesc(name, help, labels, constLabels)
	}

	return &collector{
		readStats:      readStats,
		events:         describe("outbox_cdc_inbox_events_total", "Events processed, by result.", "result"),
		handlerSeconds: describe("outbox_cdc_inbox_handler_seconds", "Duration of handler calls."),
		heldMessages:   describe("outbox_cdc_inbox_held_messages", "Messages that are queued or being handled in this process."),
		deadLetters:    describe("outbox_cdc_inbox_dead_letters", "Unresolved dead letters."),

		stalled: describe("outbox_cdc_inbox_stalled",
			"1 for the reason why this process has finished none of the messages that it has received for 15 seconds, and otherwise 0.",
			"reason"),
	}
}

// Describe implements [prometheus.Collector].
func (c *collector) Describe(out chan<- *prometheus.Desc) {
	prometheus.DescribeByCollect(c, out)
}

// Collect implements [prometheus.Collector].
func (c *collector) Collect(out chan<- prometheus.Metric) {
	stats := c.readStats()

	for result, count := range stats.Events {
		out <- prometheus.MustNewConstMetric(c.events, prometheus.CounterValue, float64(count), result)
	}

	buckets := map[float64]uint64{}
	for bound, calls := range stats.HandlerCallsWithin {
		buckets[bound.Seconds()] = calls
	}

	out <- prometheus.MustNewConstHistogram(c.handlerSeconds, stats.HandlerCalls, stats.HandlerTime.Seconds(), buckets)
	out <- prometheus.MustNewConstMetric(c.heldMessages, prometheus.GaugeValue, float64(stats.HeldMessages))
	out <- prometheus.MustNewConstMetric(c.deadLetters, prometheus.GaugeValue, float64(stats.DeadLetters))

	for reason, isStalled := range stats.Stalled {
		value := 0.0
		if isStalled {
			value = 1
		}

		out <- prometheus.MustNewConstMetric(c.stalled, prometheus.GaugeValue, value, reason)
	}
}
