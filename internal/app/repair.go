package app

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/prune"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// Accept is [reconcile.Accept]. A former stream has stopped the forwarders, so it then waits as [App.Recover] does.
func (a *App) Accept(ctx context.Context, id string) (reconcile.AcceptResult, error) {
	result, err := onLedger(ctx, a, a.selector.loadStored, withNATS, func(op *Operation) (reconcile.AcceptResult, error) {
		return reconcile.Accept(ctx, op.Conn, op.Stream(), op.Outbox, id, a.cfg.Log)
	})
	if err != nil || result.Accepted.Cause != ledger.CauseFormerStream {
		return result, err
	}

	_, err = operate(ctx, a, a.selector.loadStored, withoutNATS, func(op *Operation) (bool, error) {
		return op.waitForForwarder(ctx, false)
	})

	return result, err
}

// Wait is [reconcile.Wait]. The receipts suffice. If NATS is reachable, they are also checked against the stream.
// After the timeout, the error gives the cause that the status reports.
func (a *App) Wait(ctx context.Context, timeout time.Duration) error {
	err := a.run(ctx, a.selector.loadStored, withNATSIfReachable, func(op *Operation) error {
		if err := op.checkIdentity(ctx); err != nil {
			return err
		}

		var reader ledger.Stream
		if op.nats != nil {
			reader = op.Stream()
		}

		return reconcile.Wait(ctx, op.Conn, reader, op.Outbox, op.TimeLeft(timeout))
	})
	if errors.Is(err, reconcile.ErrNotDelivered) {
		return a.explainTimeout(ctx, fmt.Errorf("%w within %s", err, timeout))
	}

	return err
}

// Prune is [prune.Run], for both the command and [App.Start].
func (a *App) Prune(ctx context.Context, opts prune.Options) (prune.Result, error) {
	opts.Log = a.cfg.Log

	return Run(ctx, a, Needs{Ledger: true, Stream: true}, func(op *Operation) (prune.Result, error) {
		return prune.Run(ctx, op.Conn, op.Stream(), op.Outbox, opts)
	})
}
