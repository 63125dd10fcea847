package forwarder

import (
	"cmp"
	"fmt"
	"time"

	"go.opentelemetry.io/otel/trace"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// The defaults of [Options].
const (
	DefaultMaxInFlight      = 4096
	DefaultMaxInFlightBytes = 32 << 20
	DefaultShutdownTimeout  = 10 * time.Second
)

const maxInFlightLimit = 65536

// Options are the settings of one process. Unlike the definition, they may differ between the
// forwarders of an outbox. A zero value selects the default.
type Options struct {
	// AcceptNewCluster allows a stream that was filled under another system identifier, as after a
	// major upgrade.
	AcceptNewCluster bool

	// DisableStandbyWait publishes events without waiting for the synchronous standby servers.
	DisableStandbyWait bool

	// MaxInFlight limits the number of events that are published but not yet acknowledged.
	MaxInFlight int

	// MaxInFlightBytes limits the memory of decoded events.
	MaxInFlightBytes int64

	// MaxRate limits the events per second. Defaults to no limit.
	MaxRate float64

	// AckTimeout is passed on to package sink, which has its default.
	AckTimeout time.Duration

	// ShutdownTimeout is how long a stopping session waits for the events in flight.
	ShutdownTimeout time.Duration

	// TracerProvider, if not nil, records a span for each published event.
	TracerProvider trace.TracerProvider
}

// tracer returns nil if tracing is disabled.
func (o Options) tracer() trace.Tracer {
	if o.TracerProvider == nil {
		return nil
	}

	return o.TracerProvider.Tracer("outbox-cdc")
}

// resolve validates the options, and applies their defaults.
func (o Options) resolve() (Options, error) {
	const notNegative = "must not be negative"

	rules := []struct {
		flag        string
		isValid     bool
		requirement string
	}{
		{"--max-in-flight", 0 <= o.MaxInFlight && o.MaxInFlight <= maxInFlightLimit, fmt.Sprintf("must be from 1 to %d", maxInFlightLimit)},
		{"--max-in-flight-bytes", o.MaxInFlightBytes >= 0, notNegative},
		{"--rate", o.MaxRate >= 0, notNegative},
		{"--ack-timeout", o.AckTimeout >= 0, notNegative},
		{"--shutdown-timeout", o.ShutdownTimeout >= 0, notNegative},
	}

	for _, rule := range rules {
		if !rule.isValid {
			return o, fault.NewUsage(rule.flag+" "+rule.requirement, "outbox-cdc start --help")
		}
	}

	o.MaxInFlight = cmp.Or(o.MaxInFlight, DefaultMaxInFlight)
	o.MaxInFlightBytes = cmp.Or(o.MaxInFlightBytes, DefaultMaxInFlightBytes)
	o.ShutdownTimeout = cmp.Or(o.ShutdownTimeout, DefaultShutdownTimeout)

	return o, nil
}
