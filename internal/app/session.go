package app

import (
	"cmp"
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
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

// session is the definition and the connections of one operation.
type session struct {
	outbox definition.Outbox
	conn   *pg.Conn

	// nats is nil if the operation does without it.
	nats *stream.Client

	startedAt time.Time
}

// timeLeft returns what connecting, and any retries so far, have left of the operation's timeout.
func (s *session) timeLeft(timeout time.Duration) time.Duration {
	return max(timeout-time.Since(s.startedAt), min(timeout, minTimeLeft))
}

// stream returns the reader of the outbox's stream.
func (s *session) stream() reconcile.Stream {
	return s.nats.Reader(s.outbox.Stream)
}

// optionalStream is like stream, but returns nil if NATS is unreachable or does not show the stream.
func (s *session) optionalStream(ctx context.Context) reconcile.Stream {
	if s.nats == nil {
		return nil
	}

	if info, err := s.nats.StreamStatus(ctx, s.outbox.Stream); err != nil || !info.Exists {
		return nil
	}

	return s.stream()
}

// checkIdentity fails if the database is an older copy of the one that has filled the stream, as
// after a restore. A new cluster is for a forwarder to refuse or accept.
func (s *session) checkIdentity(ctx context.Context) error {
	err := reconcile.CheckIdentity(ctx, s.conn, s.optionalStream(ctx), s.outbox, reconcile.IdentityOptions{})
	if err == nil {
		return nil
	}

	// A missing table or privilege has a better explanation, and would stop recover too.
	return cmp.Or(rules.Recoverable(ctx, s.conn, s.outbox), err)
}

// onLedger is inSession for work that relies on the ledger or writes to it. It fails unless the ledger describes
// this database and this table.
func onLedger[T any](ctx context.Context, a *App, load loader, use natsUse, work func(*session) (T, error)) (T, error) {
	return inSession(ctx, a, load, use, func(s *session) (result T, err error) {
		if err := s.checkIdentity(ctx); err != nil {
			return result, err
		}
		if err := reconcile.WaitForAdoption(ctx, s.conn, s.outbox); err != nil {
			return result, err
		}

		return work(s)
	})
}

// inSession connects, loads the definition, and runs work.
func inSession[T any](ctx context.Context, a *App, load loader, use natsUse, work func(*session) (T, error)) (result T, err error) {
	s := &session{startedAt: time.Now()}

	if s.conn, err = a.connect(ctx); err != nil {
		return result, err
	}
	defer s.conn.Release(ctx)

	if s.outbox, err = load(ctx, s.conn); err != nil {
		return result, err
	}

	if s.nats, err = a.dial(ctx, use); err != nil {
		return result, err
	}
	if s.nats != nil {
		defer s.nats.Close()
	}

	return work(s)
}

// run is inSession for work that has no result.
func (a *App) run(ctx context.Context, load loader, use natsUse, work func(*session) error) error {
	_, err := inSession(ctx, a, load, use, func(s *session) (struct{}, error) { return struct{}{}, work(s) })

	return err
}

// loadOnce returns a definition without keeping a connection.
func (a *App) loadOnce(ctx context.Context, load loader) (definition.Outbox, error) {
	return inSession(ctx, a, load, withoutNATS, func(s *session) (definition.Outbox, error) { return s.outbox, nil })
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
