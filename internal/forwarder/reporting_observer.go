package forwarder

import (
	"context"
	"log/slog"
	"maps"
	"strings"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// publishObserver turns the publisher's progress into counters, log lines and trace spans. Only the
// publisher's goroutine uses it.
type publishObserver struct {
	reporting
	log *slog.Logger

	// tracer is nil if tracing is disabled.
	tracer     trace.Tracer
	streamName string

	republishing republishingLog
}

// acknowledged counts, logs and traces events that the stream has acknowledged.
func (o *publishObserver) acknowledged(ctx context.Context, stored []*entry, ack sink.Ack) {
	if ack.Duplicate {
		o.counter.countDuplicates(1)
		return
	}

	ackedAt := time.Now()
	o.counter.countPublished(stored, ackedAt)
	o.failover.countRecovered(stored)

	if o.log.Enabled(ctx, slog.LevelDebug) {
		firstSequence := ack.Sequence - uint64(len(stored)-1)
		for i, e := range stored {
			o.logPublished(e, firstSequence+uint64(i))
		}
	}

	if o.tracer != nil {
		for _, e := range stored {
			o.addSpan(ctx, e, ackedAt)
		}
	}
}

func (o *publishObserver) logPublished(e *entry, sequence uint64) {
	o.log.Debug("published",
		"event_id", e.message.EventID,
		"aggregate_id", string(e.event.Value(decode.FieldAggregateID)),
		"trace_id", string(sink.TraceID(e.event.Value(decode.FieldTraceparent))),
		"subject", e.message.Subject,
		"position", e.event.Position.String(),
		"sequence", sequence)
}

// addSpan records a span from the commit to the acknowledgement. Like the consumer's span, it is a
// child of the producer's.
func (o *publishObserver) addSpan(ctx context.Context, e *entry, ackedAt time.Time) {
	headers := propagation.MapCarrier(maps.Collect(e.message.Headers))
	ctx = propagation.TraceContext{}.Extract(ctx, headers)

	committedAt := ackedAt.Add(-commitDelay(e, ackedAt))

	_, span := o.tracer.Start(ctx, "publish "+o.streamName,
		trace.WithSpanKind(trace.SpanKindProducer),
		trace.WithTimestamp(committedAt),
		trace.WithAttributes(
			attribute.String("messaging.system", "nats"),
			attribute.String("messaging.destination.name", e.message.Subject),
			attribute.String("messaging.message.id", e.message.EventID),
			attribute.String("outbox.position", e.event.Position.String()),
		))
	span.End(trace.WithTimestamp(ackedAt))
}

// deadLetterStored counts and logs an event that was stored in PostgreSQL instead of being published.
// An event that is merely held behind a dead letter of its aggregate gets only a debug line.
func (o *publishObserver) deadLetterStored(e *entry) {
	if e.poison == heldPoison {
		o.log.Debug("held", "event_id", e.displayID(), "aggregate", e.displayAggregate(), "position", e.event.Position.String())

		return
	}

	o.counter.countDeadLetter(e.poison.Code)

	selector := "--event-id " + definition.QuoteShell(e.id)
	if e.id == "" || e.displayID() != e.id {
		selector = "--all"
	}

	effect := "the later events of its aggregate are held"
	if deadletter.KeyOf(e.event) == noAggregate {
		effect = "it has no aggregate ID, so it holds no other event"
	}

	o.log.Warn("dead letter: the event was not published",
		"event_id", e.displayID(),
		"aggregate", e.displayAggregate(),
		"position", e.event.Position.String(),
		"reason_code", e.poison.Code,
		"reason", e.poison.Reason,
		"effect", effect,
		"hint", o.hints.retry(selector, e.poison.Code))
}

// displayID returns the event ID for log lines.
func (e *entry) displayID() string {
	return abbreviate(e.id)
}

// displayAggregate returns the aggregate of the event for log lines.
func (e *entry) displayAggregate() string {
	return formatAggregate(string(e.event.Value(decode.FieldAggregateType)), string(e.event.Value(decode.FieldAggregateID)))
}

// formatAggregate returns an aggregate as --aggregate takes it, or "" if there is none.
func formatAggregate(aggregateType, id string) string {
	if id == "" {
		return ""
	}

	return abbreviate(aggregateType + "/" + id)
}

// abbreviate shortens a value of a poison event, which can have any length.
func abbreviate(text string) string {
	const maxBytes = 256

	if len(text) <= maxBytes {
		return text
	}

	return strings.ToValidUTF8(text[:maxBytes], "") + "..."
}
