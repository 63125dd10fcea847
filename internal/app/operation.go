package app

import (
	"cmp"
	"context"
	"log/slog"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// minTimeLeft lets an operation go by the receipts after NATS has used up its timeout.
const minTimeLeft = 2 * time.Second

// natsUse is whether an operation connects to NATS.
type natsUse uint8

const (
	withoutNATS natsUse = iota
	withNATS

	// withNATSIfReachable does without NATS if the retries have not helped.
	withNATSIfReachable
)

// Operation is the definition and the connections of one operation.
type Operation struct {
	Outbox definition.Outbox
	Conn   *pg.Conn
	Log    *slog.Logger

	// nats is nil if the operation does without it.
	nats *stream.Client

	startedAt time.Time
}

// TimeLeft returns what connecting, and any retries so far, have left of the operation's timeout.
func (op *Operation) TimeLeft(timeout time.Duration) time.Duration {
	return max(timeout-time.Since(op.startedAt), min(timeout, minTimeLeft))
}

// Stream returns the reader of the outbox's stream. It requires a connection to NATS.
func (op *Operation) Stream() ledger.Stream {
	return op.nats.Reader(op.Outbox.Stream)
}

// optionalStream is like Stream, but returns nil if NATS is unreachable or does not show the stream.
func (op *Operation) optionalStream(ctx context.Context) ledger.Stream {
	if op.nats == nil {
		return nil
	}

	if info, err := op.nats.StreamStatus(ctx, op.Outbox.Stream); err != nil || !info.Exists {
		return nil
	}

	return op.Stream()
}

// checkIdentity fails if the database is an older copy of the one that has filled the stream, as
// after a restore. A new cluster is for a forwarder to refuse or accept.
func (op *Operation) checkIdentity(ctx context.Context) error {
	err := reconcile.CheckIdentity(ctx, op.Conn, op.optionalStream(ctx), op.Outbox, reconcile.IdentityOptions{})
	if err == nil {
		return nil
	}

	// A missing table or privilege has a better explanation, and would stop recover too.
	return cmp.Or(rules.Recoverable(ctx, op.Conn, op.Outbox), err)
}

// Needs is what an operation requires besides a stored outbox.
type Needs struct {
	// Schema requires a state schema of the current version.
	Schema bool

	// Ledger requires a ledger that describes this database and this table. If NATS is reachable, the
	// stream is consulted too.
	Ledger bool

	// Stream requires a connection to NATS.
	Stream bool
}

// Run connects, loads the stored definition, and runs work. It then closes the connections.
func Run[T any](ctx context.Context, a *App, needs Needs, work func(*Operation) (T, error)) (T, error) {
	load := a.selector.loadStored
	if needs.Schema {
		load = a.selector.loadMigrated
	}

	use := withoutNATS
	if needs.Stream {
		use = withNATS
	} else if needs.Ledger {
		use = withNATSIfReachable
	}

	if needs.Ledger {
		return onLedger(ctx, a, load, use, work)
	}

	return operate(ctx, a, load, use, work)
}

// onLedger is like operate, but for work that relies on the ledger or writes to it. It fails unless the ledger describes
// this database and this table.
func onLedger[T any](ctx context.Context, a *App, load loader, use natsUse, work func(*Operation) (T, error)) (T, error) {
	return operate(ctx, a, load, use, func(op *Operation) (result T, err error) {
		if err := op.checkIdentity(ctx); err != nil {
			return result, err
		}
		if err := reconcile.WaitForAdoption(ctx, op.Conn, op.Outbox); err != nil {
			return result, err
		}

		return work(op)
	})
}

// operate connects, loads the definition, and runs work.
func operate[T any](ctx context.Context, a *App, load loader, use natsUse, work func(*Operation) (T, error)) (result T, err error) {
	op := &Operation{Log: a.cfg.Log, startedAt: time.Now()}

	if op.Conn, err = a.connect(ctx); err != nil {
		return result, err
	}
	defer op.Conn.Release(ctx)

	if op.Outbox, err = load(ctx, op.Conn); err != nil {
		return result, err
	}

	if op.nats, err = a.dial(ctx, use); err != nil {
		return result, err
	}
	if op.nats != nil {
		defer op.nats.Close()
	}

	return work(op)
}

// run is like operate, but for work that has no result.
func (a *App) run(ctx context.Context, load loader, use natsUse, work func(*Operation) error) error {
	_, err := operate(ctx, a, load, use, func(op *Operation) (struct{}, error) { return struct{}{}, work(op) })

	return err
}

// loadOnce returns a definition without keeping a connection.
func (a *App) loadOnce(ctx context.Context, load loader) (definition.Outbox, error) {
	return operate(ctx, a, load, withoutNATS, func(op *Operation) (definition.Outbox, error) { return op.Outbox, nil })
}

func (a *App) connect(ctx context.Context) (*pg.Conn, error) {
	return pg.Connect(ctx, a.cfg.Postgres, a.applicationName())
}

func (a *App) dial(ctx context.Context, use natsUse) (*stream.Client, error) {
	policy := stream.RetryPolicy{Timeout: a.cfg.NATSRetryTimeout, Log: a.cfg.Log}

	switch use {
	case withNATS:
		return stream.DialWithRetry(ctx, a.cfg.NATS, policy)

	case withNATSIfReachable:
		client, _ := stream.DialWithRetry(ctx, a.cfg.NATS, policy) // The client is nil after an error.

		return client, nil

	default:
		return nil, nil
	}
}
