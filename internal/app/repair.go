package app

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/prune"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// This file has the operations on past deliveries and on dead letters. Each picks a loader and its
// connections, supplies the logger of its options, and leaves the work to another package.

// Verify is [reconcile.Verify].
func (a *App) Verify(ctx context.Context, opts reconcile.VerifyOptions) (reconcile.VerifyResult, error) {
	opts.Log = a.cfg.Log

	return onLedger(ctx, a, a.loadStored, withNATS, func(s *session) (reconcile.VerifyResult, error) {
		return reconcile.Verify(ctx, s.conn, s.stream(), s.outbox, opts)
	})
}

// Damage is [reconcile.ListDamage].
func (a *App) Damage(ctx context.Context) (ledger.Damage, error) {
	return onLedger(ctx, a, a.loadStored, withNATS, func(s *session) (ledger.Damage, error) {
		return reconcile.ListDamage(ctx, s.conn, s.stream(), s.outbox)
	})
}

// Accept is [reconcile.Accept]. A former stream has stopped the forwarders, so it then waits as [App.Recover] does.
func (a *App) Accept(ctx context.Context, id string) (reconcile.AcceptResult, error) {
	result, err := onLedger(ctx, a, a.loadStored, withNATS, func(s *session) (reconcile.AcceptResult, error) {
		return reconcile.Accept(ctx, s.conn, s.stream(), s.outbox, id, a.cfg.Log)
	})
	if err != nil || result.Accepted.Cause != ledger.CauseFormerStream {
		return result, err
	}

	_, err = inSession(ctx, a, a.loadStored, withoutNATS, func(s *session) (bool, error) {
		return s.waitForForwarder(ctx, false)
	})

	return result, err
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

		var reader reconcile.Stream
		if s.nats != nil {
			reader = s.stream()
		}

		return reconcile.Wait(ctx, s.conn, reader, s.outbox, s.timeLeft(timeout))
	})
	if errors.Is(err, reconcile.ErrNotDelivered) {
		return a.explainTimeout(ctx, fmt.Errorf("%w within %s", err, timeout))
	}

	return err
}

// Prune is [prune.Run].
func (a *App) Prune(ctx context.Context, opts prune.Options) (prune.Result, error) {
	opts.Log = a.cfg.Log

	return onLedger(ctx, a, a.loadStored, withNATS, func(s *session) (prune.Result, error) {
		return prune.Run(ctx, s.conn, s.stream(), s.outbox, opts)
	})
}

// ForeignKeys is [rules.ForeignKeys] for the outbox table.
func (a *App) ForeignKeys(ctx context.Context) (rules.Findings, error) {
	return inSession(ctx, a, a.loadStored, withoutNATS, func(s *session) (rules.Findings, error) {
		return rules.ForeignKeys(ctx, s.conn, s.outbox.Table)
	})
}

// DeadLetters returns the open dead letters of a selection, oldest first.
func (a *App) DeadLetters(ctx context.Context, selection deadletter.Selection) ([]deadletter.Record, error) {
	const noLimit = 0

	return inSession(ctx, a, a.loadMigrated, withoutNATS, func(s *session) ([]deadletter.Record, error) {
		return deadletter.List(ctx, s.conn, s.outbox, selection, noLimit)
	})
}

// DeadLetter is [deadletter.Get].
func (a *App) DeadLetter(ctx context.Context, selection deadletter.Selection) (deadletter.Record, error) {
	return inSession(ctx, a, a.loadMigrated, withoutNATS, func(s *session) (deadletter.Record, error) {
		return deadletter.Get(ctx, s.conn, s.outbox, selection)
	})
}

// RetryDeadLetters is [reconcile.Retry].
func (a *App) RetryDeadLetters(ctx context.Context, opts reconcile.RetryOptions) (reconcile.RetryResult, error) {
	opts.Log = a.cfg.Log

	return onLedger(ctx, a, a.loadMigrated, withNATSIfReachable, func(s *session) (reconcile.RetryResult, error) {
		opts.Timeout = s.timeLeft(opts.Timeout)

		return reconcile.Retry(ctx, s.conn, s.outbox, opts)
	})
}

// DiscardDeadLetters is [reconcile.Discard].
func (a *App) DiscardDeadLetters(ctx context.Context, selection deadletter.Selection) (int, error) {
	return onLedger(ctx, a, a.loadMigrated, withNATSIfReachable, func(s *session) (int, error) {
		return reconcile.Discard(ctx, s.conn, s.outbox, selection, a.cfg.Log)
	})
}
