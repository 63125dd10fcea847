package inbox

import (
	"context"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
)

const tracerName = "github.com/outbox-cdc/outbox-cdc/inbox"

// startSpan starts a consumer span, as a child of the producer's span if the event names one.
func startSpan(ctx context.Context, event Event) (context.Context, trace.Span) {
	if event.Traceparent != "" {
		ctx = propagation.TraceContext{}.Extract(ctx, propagation.MapCarrier{
			"traceparent": event.Traceparent,
			"tracestate":  event.Header.Get("tracestate"),
		})
	}

	return otel.Tracer(tracerName).Start(ctx, "handle "+event.Type,
		trace.WithSpanKind(trace.SpanKindConsumer),
		trace.WithAttributes(
			attribute.String("messaging.system", "nats"),
			attribute.String("messaging.destination.name", event.Subject),
			attribute.String("messaging.message.id", event.ID),
			attribute.String("outbox.event_type", event.Type),
			attribute.String("outbox.aggregate_id", event.AggregateID),
		))
}

func endSpan(span trace.Span, err error) {
	if err != nil {
		span.RecordError(err)
		span.SetStatus(codes.Error, "handler failed")
	}

	span.End()
}
