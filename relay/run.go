package relay

import (
	"context"
	"sync"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/prune"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/web"
)

// Run forwards committed events to JetStream, or stands by while another relay does. It blocks until
// ctx is canceled, waits up to Config.ShutdownTimeout for the events in flight, and returns nil.
//
// Transient failures, such as an unreachable server, are logged and retried indefinitely. Run returns
// an [*Error] only in these cases:
//
//   - cfg is invalid: [ErrInvalidConfig].
//   - A problem requires an operator, and Run has not yet led or stood by: [ErrOperatorAction]. Later,
//     such a problem is logged and fails the readiness check, and Run retries until it is fixed.
//   - A server has rejected the login for a minute. Call Run again with valid credentials.
//
// Run closes its connections and stops its goroutines before it returns. Only a connection to an
// unresponsive PostgreSQL server is left to close in the background, within seconds. Run may be
// called again with the same cfg.
func Run(ctx context.Context, cfg Config) error {
	return invoke(ctx, cfg, (*relay).run)
}

func (r *relay) run(ctx context.Context) error {
	// This is the last change to the target, before several goroutines share it.
	err := r.target.QualifyTable(ctx, r.log)
	if ctx.Err() != nil {
		return nil // An error after cancellation is part of the shutdown.
	}
	if err != nil {
		return err
	}

	fwd, err := forwarder.New(r.forwarderConfig(), r.log)
	if err != nil {
		return err
	}

	// Background tasks outlive ctx, so that health checks work while the forwarder drains.
	var tasks sync.WaitGroup
	defer tasks.Wait()

	tasksCtx, stopTasks := context.WithCancel(context.WithoutCancel(ctx))
	defer stopTasks()

	// The monitor has connections of its own, so it runs only if its results are used.
	if r.cfg.Handler != nil || r.cfg.Registerer != nil {
		monitor := status.NewMonitor(r.newStatusReader(), fwd, r.program.Version, r.program.Revision)

		withdraw, err := r.expose(monitor)
		if err != nil {
			return err
		}
		defer withdraw()

		tasks.Go(func() { monitor.Run(tasksCtx) })
	}

	if r.cfg.Retention > 0 {
		isStreaming := func() bool { return fwd.Status().State == forwarder.Streaming }

		tasks.Go(func() { prune.Periodically(tasksCtx, r.log, r.cfg.Retention, isStreaming, r.prune) })
	}

	r.logStartup(fwd.Name())

	return fwd.Run(ctx, r.autoSetup)
}

func (r *relay) forwarderConfig() forwarder.Config {
	cfg := forwarder.Config{
		Outbox:           r.target.Outbox,
		Postgres:         r.target.Postgres,
		NATS:             r.target.NATS,
		Format:           r.format,
		AcceptNewCluster: r.cfg.AcceptNewCluster,
		HaltOnPoison:     r.cfg.OnPoison == "halt",
		MaxInFlight:      r.cfg.MaxInFlight,
		MaxInFlightBytes: r.cfg.MaxInFlightBytes,
		MaxRate:          r.cfg.MaxRate,
		AckTimeout:       r.cfg.AckTimeout,
		ShutdownTimeout:  r.cfg.ShutdownTimeout,
	}

	if r.cfg.TracerProvider != nil {
		cfg.Tracer = r.cfg.TracerProvider.Tracer("outbox-cdc")
	}
	if !r.cfg.DisableRecovery {
		cfg.ReplaceSlot = r.replaceSlot
	}

	return cfg
}

func (r *relay) newStatusReader() *status.Reader {
	return &status.Reader{
		Outbox:          r.target.Outbox,
		Postgres:        r.target.Postgres,
		NATS:            r.target.NATS,
		CompleteCommand: r.program.CompleteHint,
	}
}

// expose connects the monitor to Config.Handler and Config.Registerer, until withdraw is called.
func (r *relay) expose(monitor *status.Monitor) (withdraw func(), err error) {
	detach, err := r.cfg.Handler.attach(monitor)
	if err != nil {
		return nil, err
	}

	// Wrapping a nil Registerer yields one that does nothing.
	registerer := prometheus.WrapRegistererWith(prometheus.Labels{"slot": r.cfg.Slot}, r.cfg.Registerer)
	collector := web.Collector(monitor.Document)

	if err := registerer.Register(collector); err != nil {
		detach()

		return nil, fault.NewUsage("Config.Registerer: "+err.Error(),
			"give each relay in this process a label of its own with prometheus.WrapRegistererWith")
	}

	return func() {
		registerer.Unregister(collector)
		detach()
	}, nil
}

func (r *relay) logStartup(name string) {
	// Both connection configurations implement slog.LogValuer and omit their credentials.
	attrs := []any{
		"forwarder", name,
		"version", r.program.Version,
		"slot", r.target.Outbox.Slot,
		"table", r.target.Outbox.Table.String(),
		"stream", r.target.Outbox.Stream,
		"postgres", r.target.Postgres,
		"nats", r.target.NATS,
	}

	r.log.Info("starting", append(attrs, r.program.StartupAttrs...)...)
}

func (r *relay) autoSetup(ctx context.Context) error {
	if !r.cfg.AutoSetup {
		return nil
	}

	// Whether a lost slot is replaced is up to the forwarder.
	const noReplacement = true

	return r.setup(ctx, noReplacement)
}

func (r *relay) replaceSlot(ctx context.Context) error {
	conns, err := r.target.ConnectBoth(ctx)
	if err != nil {
		return err
	}
	defer conns.Close()

	outbox := r.target.Outbox
	options := reconcile.SlotOptions{Failover: !r.cfg.Setup.NoFailover, Log: r.log}

	result, err := reconcile.CreateSlot(ctx, conns.Postgres, conns.NATS.Reader(outbox.Stream), outbox, options)
	if err != nil {
		return err
	}

	r.log.Info("recovered", "queued", result.Queued, "slot_replaced", result.Replaced)

	return nil
}

func (r *relay) prune(ctx context.Context) (prune.Result, error) {
	conns, err := r.target.ConnectBoth(ctx)
	if err != nil {
		return prune.Result{}, err
	}
	defer conns.Close()

	outbox := r.target.Outbox
	options := prune.Options{Retention: r.cfg.Retention, Log: r.log}

	return prune.Run(ctx, conns.Postgres, conns.NATS.Reader(outbox.Stream), outbox, options)
}
