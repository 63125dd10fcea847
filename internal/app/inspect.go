package app

import (
	"cmp"
	"context"
	"errors"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/check"
	"github.com/outbox-cdc/outbox-cdc/internal/admin/show"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// The operations in this file change nothing. Status has a file of its own.

// Definition returns the stored definition or, if there is none, the one that setup would store.
func (a *App) Definition(ctx context.Context) (definition.Outbox, error) {
	return a.loadOnce(ctx, a.selector.loadIfDefined)
}

// Check is [check.All]. It works from the request if no outbox is defined.
func (a *App) Check(ctx context.Context, acceptNewCluster bool) (rules.Findings, error) {
	return check.All(ctx, check.Config{
		Postgres:         a.cfg.Postgres,
		NATS:             a.cfg.NATS,
		Load:             a.selector.loadOrPropose,
		AcceptNewCluster: acceptNewCluster,
	})
}

// Tail is [forwarder.Tail].
func (a *App) Tail(ctx context.Context, show func(*sink.Message) (more bool)) error {
	outbox, err := a.loadOnce(ctx, a.selector.loadStored)
	if err != nil {
		return err
	}

	db, err := pg.NewPool(ctx, a.cfg.Postgres, a.applicationName)
	if err != nil {
		return err
	}
	defer db.Close()

	return forwarder.Tail(ctx, forwarder.Config{Outbox: outbox, DB: db}, a.cfg.Log, show)
}

// Show is [show.Find]. If NATS fails or the stream is missing, it returns that error together with what
// PostgreSQL knows.
func (a *App) Show(ctx context.Context, opts show.Options) ([]*show.Event, error) {
	find := func(op *Operation) ([]*show.Event, error) {
		return show.Find(ctx, op.Conn, op.nats, op.Outbox, opts)
	}

	events, natsErr := onLedger(ctx, a, a.selector.loadMigrated, withNATS, find)
	if _, isNATS := errors.AsType[*sink.Error](natsErr); !isNATS && !fault.Is(natsErr, fault.CodeStreamMissing) {
		return events, natsErr
	}

	events, err := onLedger(ctx, a, a.selector.loadMigrated, withoutNATS, find)

	// Without NATS, "no such event" is not final: only its message tells the aggregate of an orphaned
	// event. So the error remains that of NATS, with both messages.
	if fault.Is(err, fault.CodeEventUnknown) {
		failure := *fault.Classify(natsErr)
		failure.What = err.Error() + "; " + failure.Error()
		failure.Err = nil

		return nil, &failure
	}

	return events, cmp.Or(err, natsErr)
}
