package app

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/admin/prune"
	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
)

// StartOptions configure [App.Start].
type StartOptions struct {
	forwarder.Options

	// AutoSetup begins with a setup, which is retried while a server is unreachable. Setup.NoFailover also
	// applies to a slot that is replaced.
	AutoSetup bool
	Setup     setup.Options

	// DisableRecovery leaves a lost slot and every gap to an operator.
	DisableRecovery bool

	// Retention, if not zero, makes the leader periodically delete delivered rows that are older.
	Retention time.Duration

	// Archive, if not nil, receives a copy of each row that Retention deletes. See [prune.Options].
	Archive *decode.TableName

	// Expose, if not nil, is called before the first connection. It makes the monitor available until
	// withdraw is called.
	Expose func(*status.Monitor) (withdraw func(), err error)

	// OnLoad, if not nil, is called when the definition has been loaded. Its error ends Start.
	OnLoad func(definition.Outbox) error

	// Version and Revision identify the build. LogAttrs are added to the first log record.
	Version  string
	Revision string
	LogAttrs []any
}

// Start forwards events, or stands by, until ctx is canceled. See [forwarder.Forwarder.Run].
func (a *App) Start(ctx context.Context, opts StartOptions) error {
	db, err := a.newForwarderPool(ctx)
	if err != nil {
		return err
	}
	defer db.Close()

	fwd, err := a.newForwarder(db, opts)
	if err != nil {
		return err
	}

	observer := a.newObserver(db, a.selector.loadStored)
	defer observer.Close()

	// Background tasks outlive ctx, so that health checks work while the forwarder drains.
	var tasks sync.WaitGroup
	defer tasks.Wait()

	tasksCtx, stopTasks := context.WithCancel(context.WithoutCancel(ctx))
	defer stopTasks()

	monitor := status.NewMonitor(observer, fwd, opts.Version, opts.Revision, a.cfg.Log)

	if opts.Expose != nil {
		withdraw, err := opts.Expose(monitor)
		if err != nil {
			return err
		}
		defer withdraw()
	}

	loop := &observationLoop{observer: observer, monitor: monitor, forwarder: fwd, log: a.cfg.Log.With("forwarder", fwd.Name())}
	tasks.Go(func() { loop.run(tasksCtx) })

	// The history has its own goroutine so that it continues while a server is unresponsive.
	tasks.Go(func() { monitor.RecordHistory(tasksCtx) })

	if opts.Retention > 0 {
		isStreaming := func() bool { return fwd.Status().State == forwarder.Streaming }
		run := func(ctx context.Context) (prune.Result, error) {
			result, err := a.Prune(ctx, prune.Options{Retention: opts.Retention, Archive: opts.Archive})
			fwd.ReportRetention(err)

			return result, err
		}

		tasks.Go(func() { prune.Periodically(tasksCtx, a.cfg.Log, opts.Retention, isStreaming, run) })
	}

	// Both connection configurations implement slog.LogValuer and omit their credentials.
	attrs := []any{"forwarder", fwd.Name(), "version", opts.Version, "postgres", a.cfg.Postgres, "nats", a.cfg.NATS}
	a.cfg.Log.Info("starting", append(attrs, opts.LogAttrs...)...)

	// isPrepared tells a failure of prepare from a later one of the forwarder.
	var isPrepared atomic.Bool

	err = fwd.Run(ctx, func(ctx context.Context) (definition.Outbox, error) {
		outbox, err := a.prepare(ctx, opts)
		isPrepared.Store(err == nil)

		return outbox, err
	})

	// A setup that has failed has reported its findings itself, and may have refused to touch the schema.
	hasSetupFailed := opts.AutoSetup && !isPrepared.Load()
	if fault.ExitCode(err) == fault.ExitOperator && !hasSetupFailed && !fault.Is(err, fault.CodeOutboxRemoved) {
		a.reportObstacles(ctx, err, opts)
	}

	return err
}

// newForwarderPool returns the pool that a forwarder shares with its observer. The name of the slot may not be
// known until the definition has been loaded.
func (a *App) newForwarderPool(ctx context.Context) (*pg.Pool, error) {
	return pg.NewPool(ctx, a.cfg.Postgres, func() string { return forwarder.ApplicationName(a.Outbox().Slot) })
}

func (a *App) newForwarder(db *pg.Pool, opts StartOptions) (*forwarder.Forwarder, error) {
	if opts.Retention < 0 {
		return nil, fault.NewUsage("--retention must not be negative", "outbox-cdc start --help")
	}

	if opts.Archive != nil && opts.Retention == 0 {
		return nil, fault.NewUsage("--archive-to requires --retention", "add one, such as --retention 7d")
	}

	if err := opts.Setup.Validate(); err != nil {
		return nil, err
	}

	cfg := forwarder.Config{Outbox: a.Outbox(), Options: opts.Options, Retention: opts.Retention, DB: db, NATS: a.cfg.NATS}

	if !opts.DisableRecovery {
		cfg.ReplaceSlot = func(ctx context.Context) error { return a.replaceSlot(ctx, opts) }
	}

	return forwarder.New(cfg, a.cfg.Log)
}

// prepare returns the definition with which a forwarder begins.
func (a *App) prepare(ctx context.Context, opts StartOptions) (definition.Outbox, error) {
	if opts.AutoSetup {
		// Whether a lost slot is replaced is up to the forwarder.
		opts.Setup.NoReplacement = true

		if err := a.SetUpAndLog(ctx, opts.Setup); err != nil {
			return definition.Outbox{}, err
		}
	}

	outbox, err := a.loadOnce(ctx, a.selector.loadStored)
	if err != nil {
		return outbox, err
	}

	if opts.Archive != nil {
		_, err := operate(ctx, a, a.selector.loadStored, withoutNATS, func(op *Operation) (decode.TableName, error) {
			return prune.ResolveArchive(ctx, op.Conn, op.Outbox, *opts.Archive)
		})
		if err != nil {
			return outbox, err
		}
	}

	attrs := []any{"slot", outbox.Slot}
	for _, setting := range outbox.Settings() {
		attrs = append(attrs, strings.ReplaceAll(setting.Name, "-", "_"), setting.Value)
	}
	a.cfg.Log.Info("definition loaded", attrs...)

	if !opts.DisableRecovery {
		a.createFirstSlot(ctx, opts)
	}

	if opts.OnLoad != nil {
		err = opts.OnLoad(outbox)
	}

	return outbox, err
}

// createFirstSlot creates the slot that setup has left to the forwarder, which would otherwise report it as lost.
func (a *App) createFirstSlot(ctx context.Context, opts StartOptions) {
	// If this fails, the forwarder finds the slot missing, tries again, and reports the cause.
	_ = a.run(ctx, a.selector.loadStored, withoutNATS, func(op *Operation) error {
		return setup.CreateFirstSlot(ctx, op.Conn, setup.Options{Outbox: op.Outbox, NoFailover: opts.Setup.NoFailover, Log: a.cfg.Log})
	})
}

func (a *App) replaceSlot(ctx context.Context, opts StartOptions) error {
	return a.run(ctx, a.selector.loadStored, withNATS, func(op *Operation) error {
		result, err := reconcile.CreateSlot(ctx, op.Conn, op.Stream(), op.Outbox, reconcile.SlotOptions{
			NoFailover: opts.Setup.NoFailover,
			Identity:   reconcile.IdentityOptions{RefuseNewCluster: !opts.AcceptNewCluster},
			Log:        a.cfg.Log,
		})

		// Another forwarder may have been quicker.
		if err != nil || !result.Replaced {
			return err
		}

		a.cfg.Log.Info("recovered", "queued", result.Queued)

		return nil
	})
}
