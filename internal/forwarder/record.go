package forwarder

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// DelayBounds are the upper bounds of Counters.Delays, in seconds. A lone event takes less than a millisecond.
// After an outage the oldest has waited for minutes.
var DelayBounds = [...]float64{.0005, .001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60, 300, 1800}

// Counters count from the start of the process.
type Counters struct {
	Published, Retries                 int
	AlreadyStored, Duplicates          int // skipped by the high-water mark, and by JetStream
	Restored, Lost                     int // after the stream lost their messages: republished, and without a row
	PostgresReconnects, NATSReconnects int
	DeadLetters                        map[string]int            // by reason code
	Delays                             [len(DelayBounds) + 1]int // published events by the time from commit to acknowledgement
	DelaySumSeconds                    float64
}

// Event is a published event, without its payload.
type Event struct {
	EventID      string    `json:"event_id"`
	Subject      string    `json:"subject"`
	StoredAt     time.Time `json:"stored_at"`
	Bytes        int       `json:"bytes"`
	DelaySeconds float64   `json:"delay_seconds"`
}

// record counts, logs and traces events that the stream has acknowledged.
func (f *Forwarder) record(ctx context.Context, stored []*entry, ack sink.Ack) {
	if ack.Duplicate {
		f.status.update(func(s *Status) { s.Duplicates++ })
		return
	}
	now := time.Now()
	f.status.update(func(s *Status) {
		s.Published += len(stored)
		copy(s.Events[min(len(stored), len(s.Events)):], s.Events[:])
		for i, e := range stored {
			delay := max(0, now.Sub(e.event.CommitTime).Seconds()) // by two clocks
			bucket, _ := slices.BinarySearch(DelayBounds[:], delay)
			s.Delays[bucket]++
			s.DelaySumSeconds += delay
			if newer := len(stored) - 1 - i; newer < len(s.Events) {
				s.Events[newer] = Event{e.message.EventID, e.message.Subject, now, len(e.message.Body()), delay}
			}
		}
	})
	debug := f.log.Enabled(ctx, slog.LevelDebug)
	for i, e := range stored {
		if debug {
			f.log.Debug("published", "event_id", e.message.EventID, "aggregate_id", string(e.event.Value(decode.FieldAggregateID)),
				"trace_id", string(sink.TraceID(e.event.Value(decode.FieldTraceparent))),
				"subject", e.message.Subject, "position", e.event.Position.String(), "sequence", ack.Sequence-uint64(len(stored)-1-i))
		}
		if f.cfg.Tracer != nil {
			f.trace(ctx, e, now)
		}
	}
}

// trace adds a span from the commit to the acknowledgement. Its parent is the producer's span, as that of the consumer is.
func (f *Forwarder) trace(ctx context.Context, e *entry, acknowledged time.Time) {
	ctx = propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier(maps.Collect(e.message.Headers)))
	committed := acknowledged.Add(-max(0, acknowledged.Sub(e.event.CommitTime)))
	_, span := f.cfg.Tracer.Start(ctx, "publish "+f.cfg.Stream, trace.WithSpanKind(trace.SpanKindProducer), trace.WithTimestamp(committed),
		trace.WithAttributes(
			attribute.String("messaging.system", "nats"), attribute.String("messaging.destination.name", e.message.Subject),
			attribute.String("messaging.message.id", e.message.EventID), attribute.String("outbox.position", e.event.Position.String()),
		))
	span.End(trace.WithTimestamp(acknowledged))
}
