package app

import (
	"cmp"
	"context"
	"errors"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/prune"
	"github.com/outbox-cdc/outbox-cdc/internal/admin/show"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// The operations in this file supply the logger of their options.

// Verify is [reconcile.Verify].
func (a *App) Verify(ctx context.Context, opts reconcile.VerifyOptions) (reconcile.VerifyResult, error) {
	opts.Log = a.cfg.Log

	return onLedger(ctx, a, a.loadStored, withNATS, func(s *session) (reconcile.VerifyResult, error) {
		return reconcile.Verify(ctx, s.conn, s.stream(), s.outbox, opts)
	})
}

// Recover is [reconcile.Recover].
func (a *App) Recover(ctx context.Context, opts reconcile.RecoverOptions) (reconcile.RecoverResult, error) {
	opts.Log = a.cfg.Log

	return inSession(ctx, a, a.loadStored, withNATS, func(s *session) (reconcile.RecoverResult, error) {
		return reconcile.Recover(ctx, s.conn, s.stream(), s.outbox, opts)
	})
}

// Accept is [reconcile.Accept].
func (a *App) Accept(ctx context.Context, opts reconcile.AcceptOptions) (reconcile.AcceptResult, error) {
	opts.Log = a.cfg.Log

	return onLedger(ctx, a, a.loadStored, withNATS, func(s *session) (reconcile.AcceptResult, error) {
		return reconcile.Accept(ctx, s.conn, s.stream(), s.outbox, opts)
	})
}

// Replay is [reconcile.Replay].
func (a *App) Replay(ctx context.Context, opts reconcile.ReplayOptions) (reconcile.ReplayResult, error) {
	opts.Log = a.cfg.Log

	return onLedger(ctx, a, a.loadStored, withNATSIfReachable, func(s *session) (reconcile.ReplayResult, error) {
		return reconcile.Replay(ctx, s.conn, s.outbox, opts)
	})
}

// Wait is [reconcile.Wait]. The receipts suffice. If NATS is reachable, they are also checked against the stream.
// After the timeout, the error gives the cause that the status reports.
func (a *App) Wait(ctx context.Context, timeout time.Duration) error {
	err := a.run(ctx, a.loadStored, withNATSIfReachable, func(s *session) error {
		if err := s.checkIdentity(ctx); err != nil {
			return err
		}

		var reader *stream.Reader
		if s.nats != nil {
			reader = new(s.nats.Reader(s.outbox.Stream))
		}

		return reconcile.Wait(ctx, s.conn, reader, s.outbox, timeout)
	})
	if errors.Is(err, reconcile.ErrNotDelivered) {
		return a.explainTimeout(ctx, err)
	}

	return err
}

// Prune is [prune.Run].
func (a *App) Prune(ctx context.Context, opts prune.Options) (prune.Result, error) {
	opts.Log = a.cfg.Log

	return onLedger(ctx, a, a.loadStored, withNATS, func(s *session) (prune.Result, error) {
		streams := func(name string) reconcile.Stream { return s.nats.Reader(name) }

		return prune.Run(ctx, s.conn, streams, s.outbox, opts)
	})
}

// Show is [show.Find]. If NATS fails or the stream is missing, it returns that error together with what
// PostgreSQL knows.
func (a *App) Show(ctx context.Context, opts show.Options) ([]*show.Event, error) {
	find := func(s *session) ([]*show.Event, error) {
		return show.Find(ctx, s.conn, s.nats, s.outbox, opts)
	}

	events, natsErr := onLedger(ctx, a, a.loadMigrated, withNATS, find)
	if _, isNATS := errors.AsType[*sink.Error](natsErr); !isNATS && !fault.Is(natsErr, fault.CodeStreamMissing) {
		return events, natsErr
	}

	events, err := onLedger(ctx, a, a.loadMigrated, withoutNATS, find)

	// The stream may know more: only its messages tell the aggregate of an orphaned event.
	if fault.Is(err, fault.CodeEventUnknown) {
		failure := *fault.Classify(natsErr)
		failure.What = err.Error() + "; " + failure.Error()
		failure.Err = nil

		return nil, &failure
	}

	return events, cmp.Or(err, natsErr)
}

// loadMigrated is for the operations that do not evaluate the rules themselves.
func (a *App) loadMigrated(ctx context.Context, conn *pg.Conn) (definition.Outbox, error) {
	outbox, err := a.loadStored(ctx, conn)
	if err != nil {
		return outbox, err
	}

	schema, err := catalog.ReadOutboxSchema(ctx, conn, outbox)
	if err != nil {
		return outbox, err
	}

	return outbox, rules.Schema(schema, outbox.Command("migrate up")).Fault()
}

// DeadLetters returns all open dead letters, oldest first.
func (a *App) DeadLetters(ctx context.Context) ([]deadletter.Record, error) {
	const noLimit = 0

	return inSession(ctx, a, a.loadMigrated, withoutNATS, func(s *session) ([]deadletter.Record, error) {
		return deadletter.List(ctx, s.conn, s.outbox, noLimit)
	})
}

// DeadLetter is [deadletter.Get].
func (a *App) DeadLetter(ctx context.Context, selection deadletter.Selection) (deadletter.Record, error) {
	return inSession(ctx, a, a.loadMigrated, withoutNATS, func(s *session) (deadletter.Record, error) {
		return deadletter.Get(ctx, s.conn, s.outbox, selection)
	})
}

// RetryDeadLetters is [reconcile.Retry].
func (a *App) RetryDeadLetters(ctx context.Context, selection deadletter.Selection) (int64, error) {
	return onLedger(ctx, a, a.loadMigrated, withNATSIfReachable, func(s *session) (int64, error) {
		return reconcile.Retry(ctx, s.conn, s.outbox, selection, a.cfg.Log)
	})
}

// DiscardDeadLetters is [reconcile.Discard].
func (a *App) DiscardDeadLetters(ctx context.Context, selection deadletter.Selection) (int64, error) {
	return onLedger(ctx, a, a.loadMigrated, withNATSIfReachable, func(s *session) (int64, error) {
		return reconcile.Discard(ctx, s.conn, s.outbox, selection)
	})
}
