package inbox

import (
	"context"
	"fmt"
	"maps"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/prometheus/client_golang/prometheus"
	"go.opentelemetry.io/otel/trace"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// gather returns the counters and gauges of one consumer under short names.
func gather(t *testing.T, registry *prometheus.Registry, consumer string) map[string]float64 {
	families, err := registry.Gather()
	must(t, err)

	values := map[string]float64{}
	for _, family := range families {
		for _, metric := range family.GetMetric() {
			labels := metric.GetLabel() // Labels are sorted by name: consumer, and then reason or result.
			if labels[0].GetValue() != consumer {
				continue
			}

			switch family.GetName() {
			case "outbox_cdc_inbox_events_total":
				values[labels[1].GetValue()] = metric.GetCounter().GetValue()
			case "outbox_cdc_inbox_stalled":
				if value := metric.GetGauge().GetValue(); value != 0 {
					values[labels[1].GetValue()] = value
				}
			case "outbox_cdc_inbox_held_messages":
				values["held"] = metric.GetGauge().GetValue()
			case "outbox_cdc_inbox_dead_letters":
				values["unresolved"] = metric.GetGauge().GetValue()
			}
		}
	}

	return values
}

func TestMetricsCountResultsPerConsumer(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.publishRange(1, 5)
	f.replay(1)

	registry := prometheus.NewRegistry()
	f.run(writeEffect, Config{Name: "other", Workers: 1, Registerer: registry})
	f.expectAcked()

	f.sourceConfig.Durable = "two"
	f.run(failOn(2), Config{Name: "billing", Workers: 1, MaxAttempts: 2, Registerer: registry})
	f.expectAcked()

	wantByConsumer := map[string]map[string]float64{
		"billing": {"handled": 4, "duplicate": 1, "failed": 2, "dead": 1, "stale": 0, "held": 0, "unresolved": 1},
		"other":   {"handled": 5, "duplicate": 1, "failed": 0, "dead": 0, "stale": 0, "held": 0, "unresolved": 0},
	}
	for consumer, want := range wantByConsumer {
		testenv.Eventually(t, testenv.Timeout, func() error {
			if got := gather(t, registry, consumer); !maps.Equal(got, want) {
				return fmt.Errorf("%s: got %v, want %v", consumer, got, want)
			}
			return nil
		})
	}
}

func TestHeldMessagesAreCountedAtEachScrape(t *testing.T) {
	t.Parallel()

	q := newQueue(true, 1)
	registry := prometheus.NewRegistry()
	_, err := newMetrics(q).register("billing", "OUTBOX", registry)
	must(t, err)

	q.add(&job{})
	if held := gather(t, registry, "billing")["held"]; held != 1 {
		t.Errorf("got %v held messages, want 1", held)
	}

	// Losing the pin empties the queue without any event being handled.
	q.removeUnstarted()
	if held := gather(t, registry, "billing")["held"]; held != 0 {
		t.Errorf("got %v held messages, want 0", held)
	}
}

func TestProducerTraceReachesHandlerAndLog(t *testing.T) {
	t.Parallel()

	const traceID = "4bf92f3577b34da6a3ce929d0e0e4736"

	seen := make(chan string, 1)
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		seen <- trace.SpanContextFromContext(ctx).TraceID().String()
		return writeEffect(ctx, tx, event)
	}

	f := newFixture(t)
	msg := f.message(1, "1", 1)
	msg.Header.Set("traceparent", "00-"+traceID+"-00f067aa0ba902b7-01")
	f.publishMsg(msg)

	r := f.run(handler, Config{})
	f.expectAcked()

	if got := <-seen; got != traceID {
		t.Errorf("got trace ID %s, want %s", got, traceID)
	}
	r.waitLogged("event_id=" + eventID(1) + " aggregate_id=1 trace_id=" + traceID)
}

func TestFailedRegistrationLeavesTheRegistryUnchanged(t *testing.T) {
	t.Parallel()

	registry := prometheus.NewRegistry()
	labeled := prometheus.WrapRegistererWith(prometheus.Labels{"consumer": "billing", "stream": "OUTBOX"}, registry)
	must(t, labeled.Register(newMetrics(newQueue(false, 1)).deadLetters))

	if _, err := newMetrics(newQueue(false, 1)).register("billing", "OUTBOX", registry); err == nil {
		t.Fatal("a metric was registered twice")
	}

	want := map[string]float64{"unresolved": 0}
	if got := gather(t, registry, "billing"); !maps.Equal(got, want) {
		t.Errorf("the registry has %v, want %v", got, want)
	}
}
