package cli

import (
	"cmp"
	"context"
	"log/slog"
	"os"
	"time"

	"github.com/go-logr/logr"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

const traceFlushTimeout = 2 * time.Second

// startTracing returns a provider if the OpenTelemetry environment variables specify a collector, and
// nil otherwise. stop flushes the remaining spans. A slow or unreachable collector loses spans, but
// never delays events.
func startTracing(ctx context.Context, log *slog.Logger) (_ trace.TracerProvider, stop func(), err error) {
	disabled := os.Getenv("OTEL_SDK_DISABLED") == "true" || os.Getenv("OTEL_TRACES_EXPORTER") == "none"
	if disabled || otlpSetting("ENDPOINT") == "" {
		return nil, func() {}, nil
	}

	if otlpSetting("PROTOCOL") == "grpc" {
		log.Warn("spans are exported over HTTP, not gRPC", "hint", "export OTEL_EXPORTER_OTLP_ENDPOINT=http://COLLECTOR:4318")
	}

	otel.SetLogger(logr.New(messageOnlySink{logr.FromSlogHandler(log.Handler()).GetSink()}))
	otel.SetErrorHandler(otel.ErrorHandlerFunc(func(err error) { log.Warn("cannot export spans", "error", err.Error()) }))

	provider, err := newTracerProvider(ctx)
	if err != nil {
		return nil, nil, fault.NewUsage("set up tracing: "+err.Error(), "env | grep ^OTEL_")
	}

	stop = func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), traceFlushTimeout)
		defer cancel()

		if err := provider.Shutdown(ctx); err != nil {
			otel.Handle(err)
		}
	}

	return provider, stop, nil
}

func newTracerProvider(ctx context.Context) (*sdktrace.TracerProvider, error) {
	exporter, err := otlptracehttp.New(ctx)
	if err != nil {
		return nil, err
	}

	defaultName := attribute.String("service.name", "outbox-cdc")
	service, err := resource.New(ctx, resource.WithAttributes(defaultName), resource.WithFromEnv())
	if err != nil {
		return nil, err
	}

	return sdktrace.NewTracerProvider(sdktrace.WithBatcher(exporter), sdktrace.WithResource(service)), nil
}

// otlpSetting returns an exporter setting. The variable for traces overrides the general one.
func otlpSetting(name string) string {
	return cmp.Or(os.Getenv("OTEL_EXPORTER_OTLP_TRACES_"+name), os.Getenv("OTEL_EXPORTER_OTLP_"+name))
}

// messageOnlySink drops the details of the SDK's configuration errors. They quote the endpoint or
// header that could not be parsed, including its credentials.
type messageOnlySink struct {
	logr.LogSink
}

func (s messageOnlySink) Error(_ error, message string, _ ...any) {
	s.LogSink.Error(nil, "tracing", "error", message, "hint", "env | grep ^OTEL_")
}
