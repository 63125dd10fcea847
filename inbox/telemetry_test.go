package inbox

import (
	"context"
	"fmt"
	"maps"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"go.opentelemetry.io/otel/trace"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestStatsCountResultsPerConsumer(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.publishRange(1, 5)
	f.replay(1)

	other := f.run(writeEffect, Config{Name: "other", Workers: 1})
	f.expectAcked()

	f.sourceConfig.Durable = "two"
	billing := f.run(failOn(2), Config{Name: "billing", Workers: 1, MaxAttempts: 2})
	f.expectAcked()

	tests := []struct {
		running     *runningConsumer
		events      map[string]uint64
		calls       uint64
		deadLetters int64
	}{
		{billing, map[string]uint64{"handled": 4, "duplicate": 1, "failed": 2, "dead": 1, "stale": 0}, 6, 1},
		{other, map[string]uint64{"handled": 5, "duplicate": 1, "failed": 0, "dead": 0, "stale": 0}, 5, 0},
	}

	for _, want := range tests {
		testenv.Eventually(t, testenv.Timeout, func() error {
			got := want.running.Stats()

			hasCounts := maps.Equal(got.Events, want.events) && got.HandlerCalls == want.calls
			if !hasCounts || got.DeadLetters != want.deadLetters || got.HeldMessages != 0 {
				return fmt.Errorf("got %+v, want %+v", got, want)
			}
			return nil
		})
	}
}

func TestHandlerCallsAreCountedWithinEachDuration(t *testing.T) {
	m := newMetrics()
	m.addHandlerCall(shortestHandlerBound)
	m.addHandlerCall(time.Millisecond)

	got := m.snapshot()
	if within := got.HandlerCallsWithin; within[500*time.Microsecond] != 1 || within[1250*time.Microsecond] != 2 {
		t.Errorf("got %v, want one call within 0.5 ms, and two within 1.25 ms", within)
	}
	if got.HandlerTime != 1500*time.Microsecond {
		t.Errorf("got a total of %s, want 1.5 ms", got.HandlerTime)
	}
}

func TestHeldMessagesAreCountedAtEachCall(t *testing.T) {
	t.Parallel()

	c := &Consumer{cfg: &Config{}, queue: newQueue(true, 1), metrics: newMetrics()}

	c.queue.add(&job{})
	if held := c.Stats().HeldMessages; held != 1 {
		t.Errorf("got %v held messages, want 1", held)
	}

	// Losing the pin empties the queue without any event being handled.
	c.queue.removeUnstarted()
	if held := c.Stats().HeldMessages; held != 0 {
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
