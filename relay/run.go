package relay

import (
	"context"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/outbox-cdc/outbox-cdc/internal/app"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/status/web"
)

// Run forwards committed events to JetStream, or stands by while another relay does. It blocks until
// ctx is canceled, waits up to Config.ShutdownTimeout for the events in flight, and returns nil.
//
// Transient failures, such as an unreachable server, are logged and retried indefinitely. Run returns
// an [*Error] only in these cases:
//
//   - cfg is invalid, or contradicts the stored definition: [ErrInvalidConfig].
//   - The outbox is not set up, or has been uninstalled: [ErrOperatorAction].
//   - A problem requires an operator, and Run has not yet led or stood by: [ErrOperatorAction]. Later,
//     such a problem is logged and fails the readiness check, and Run retries until it is fixed. A missing
//     or recreated stream is treated in that way from the start.
//   - A server has rejected the login for a minute. Call Run again with valid credentials.
//
// Run closes its connections and stops its goroutines before it returns. Only a connection to an
// unresponsive PostgreSQL server is left to close in the background, within seconds. Run may be
// called again with the same cfg.
func Run(ctx context.Context, cfg Config) error {
	return cfg.withApp(func(a *app.App) error {
		opts, err := cfg.startOptions()
		if err != nil {
			return err
		}

		if cfg.Handler != nil || cfg.Registerer != nil {
			e := &exposure{cfg: cfg}
			opts.Expose = e.begin
			opts.OnLoad = func(outbox definition.Outbox) error { return e.register(outbox.Slot) }
		}

		return a.Start(ctx, opts)
	})
}

// exposure connects the monitor of a running relay to Config.Handler and Config.Registerer.
type exposure struct {
	cfg       Config
	collector prometheus.Collector

	// registerer is nil until the collector is registered.
	registerer prometheus.Registerer
}

// begin attaches the handler, and registers the metrics if Config.Slot is set. Otherwise the name of
// the slot is known only once the definition has been loaded, when Run calls register.
func (e *exposure) begin(monitor *status.Monitor) (withdraw func(), err error) {
	detach, err := e.cfg.Handler.attach(monitor)
	if err != nil {
		return nil, err
	}

	e.collector = web.Collector(monitor.Document)

	if err := e.register(e.cfg.Slot); err != nil {
		detach()

		return nil, err
	}

	return func() {
		if e.registerer != nil {
			e.registerer.Unregister(e.collector)
		}

		detach()
	}, nil
}

// register registers the metrics as soon as the name of the slot, which is their label, is known.
func (e *exposure) register(slot string) error {
	if slot == "" || e.registerer != nil {
		return nil
	}

	// Wrapping a nil Registerer yields one that does nothing.
	registerer := prometheus.WrapRegistererWith(prometheus.Labels{"slot": slot}, e.cfg.Registerer)

	if err := registerer.Register(e.collector); err != nil {
		return fault.NewUsage("Config.Registerer: "+err.Error(),
			"give each relay in this process a label of its own with prometheus.WrapRegistererWith")
	}
	e.registerer = registerer

	return nil
}
