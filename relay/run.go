package relay

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/app"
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
			opts.Expose = cfg.expose
		}

		return a.Start(ctx, opts)
	})
}

// expose connects the monitor of a running relay to Config.Handler and Config.Registerer.
func (c Config) expose(monitor *status.Monitor) (withdraw func(), err error) {
	detach, err := c.Handler.attach(monitor)
	if err != nil || c.Registerer == nil {
		return detach, err
	}

	collector := web.NewCollector(monitor.OutboxName(), monitor.Document)

	if err := c.Registerer.Register(collector); err != nil {
		detach()

		return nil, fault.NewUsage("Config.Registerer: "+err.Error(),
			"give each relay in this process a label of its own with prometheus.WrapRegistererWith")
	}

	return func() {
		c.Registerer.Unregister(collector)
		detach()
	}, nil
}
