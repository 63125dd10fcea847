package inbox

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// store runs a consumer's transactions, and tells failures of the database from those of a handler.
// After a restart of PostgreSQL or a deadlock, it repeats the transaction, so that the event does not
// use up Config.MaxAttempts and become a dead letter.
type store struct {
	cfg  *Config
	pool *pgxpool.Pool

	// stop makes Run shut down and return the given error.
	stop context.CancelCauseFunc

	// databaseDown is set while PostgreSQL is unavailable. The process then neither fetches
	// messages nor extends their ack wait, because another process may still reach the database.
	databaseDown atomic.Bool
}

const (
	// statementTimeout bounds this package's own statements, because a connection may be half-open
	// or a frozen process may hold a row lock.
	statementTimeout = 5 * time.Second

	// cleanupTimeout bounds statements that have to run even after cancellation.
	cleanupTimeout = 2 * time.Second

	// maxTransientTries is the number of consecutive conflicts or lost connections that count as
	// one failure of the handler, which may well be causing them.
	maxTransientTries = 10
	transientBackoff  = 10 * time.Millisecond

	// An unavailable database is probed at growing intervals, for as long as it takes.
	unlimitedTries  = 0
	minPingInterval = 50 * time.Millisecond
	maxPingInterval = 5 * time.Second
)

// unprepared runs a statement in one round trip. Outside a transaction, a connection pooler may send
// each round trip to another session.
const unprepared = pgx.QueryExecModeExec

// Transaction status indicators of PostgreSQL's ReadyForQuery message.
const (
	txStatusIdle   = 'I'
	txStatusActive = 'T'
	txStatusFailed = 'E'
)

// sql substitutes the consumer's schema in a statement.
func (s *store) sql(statement string) string {
	return s.cfg.Table.qualify(statement)
}

// waitForDatabase blocks until the database accepts writes, and sets databaseDown meanwhile.
// It returns false if ctx is done first.
func (s *store) waitForDatabase(ctx context.Context) bool {
	err := retry(ctx, minPingInterval, unlimitedTries, func() error {
		err := s.probeOrResetPool(ctx)

		hasFailed := err != nil && ctx.Err() == nil
		if hasFailed && s.databaseDown.CompareAndSwap(false, true) {
			s.logPause(err)
		}

		return err
	})

	if err == nil && s.databaseDown.CompareAndSwap(true, false) {
		s.cfg.Logger.Info("the database can be used again")
	}

	return err == nil
}

// logPause logs why the database could not be probed. If the pool is exhausted, the probe has never reached the server.
// The cause may then be the handlers, or a server that has stopped responding to all connections.
func (s *store) logPause(err error) {
	stat := s.pool.Stat()

	if isExhausted := stat.AcquiredConns() == stat.MaxConns(); isExhausted && errors.Is(err, context.DeadlineExceeded) {
		s.cfg.Logger.Warn("the pool has no free connection: handling is paused", "connections", stat.MaxConns(),
			"hint", "if the database responds, let handlers use their transaction instead of the pool, or raise pool_max_conns")

		return
	}

	s.cfg.Logger.Warn("the database cannot be used: handling is paused", "error", err)
}

// retry calls fn until it succeeds, ctx is done, or it has been called maxTries times, which may be
// unlimitedTries. The delay doubles each time.
func retry(ctx context.Context, delay time.Duration, maxTries uint, fn func() error) error {
	delays := &backoff.ExponentialBackOff{InitialInterval: delay, RandomizationFactor: 0.25, Multiplier: 2, MaxInterval: maxPingInterval}

	_, err := backoff.Retry(ctx, func() (struct{}, error) { return struct{}{}, fn() },
		backoff.WithBackOff(delays), backoff.WithMaxTries(maxTries), backoff.WithMaxElapsedTime(0))

	return err
}

// probeOrResetPool returns an error unless the pool leads to a writable database. A session stays
// read-only, or connected to a demoted primary, after a failover. The probe then resets
// the pool, because only a new connection can reach the new primary.
func (s *store) probeOrResetPool(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	var readOnly string
	if err := s.pool.QueryRow(ctx, "SHOW transaction_read_only", unprepared).Scan(&readOnly); err != nil {
		return err
	}

	if readOnly == "on" {
		s.pool.Reset()
		return errReadOnly
	}

	return nil
}

// retryTransient calls fn, and calls it again after a transaction conflict or a database outage.
func (s *store) retryTransient(ctx context.Context, fn func() error) error {
	var err error

	// The error of fn bypasses package backoff, which would act on a handler's own backoff.Permanent.
	_ = retry(ctx, transientBackoff, maxTransientTries, func() error {
		if isOutage(err) && !s.waitForDatabase(ctx) {
			err = ctx.Err()
			return backoff.Permanent(err)
		}

		err = fn()
		if isOutage(err) || isConflict(err) {
			return errTransient
		}

		return nil
	})

	return err
}

// inRetriedTx is like inTx, but restarts the transaction after a transient failure.
func (s *store) inRetriedTx(ctx context.Context, fn func(pgx.Tx) error) error {
	return s.retryTransient(ctx, func() error { return s.inTx(ctx, fn) })
}

// inTx runs fn in a transaction, which it commits if fn succeeds. Unlike pgx.BeginFunc, it bounds
// each step separately and tells outages apart from failures of fn.
func (s *store) inTx(ctx context.Context, fn func(pgx.Tx) error) error {
	beginCtx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	conn, err := s.pool.Acquire(beginCtx)
	if err != nil {
		return fmt.Errorf("%w: %w", errDatabaseDown, err)
	}
	defer conn.Release()

	tx, err := conn.Begin(beginCtx)
	if err != nil {
		return fmt.Errorf("%w: begin transaction: %w", errDatabaseDown, err)
	}
	defer rollback(ctx, tx)

	if err := fn(tx); err != nil {
		return s.handleSessionError(ctx, conn.Conn(), err)
	}

	// The commit runs deferred triggers and constraints, which are part of the handler's work.
	commitCtx, cancel := context.WithTimeout(ctx, s.cfg.HandlerTimeout)
	defer cancel()

	if err := tx.Commit(commitCtx); err != nil {
		return s.handleSessionError(ctx, conn.Conn(), fmt.Errorf("commit transaction: %w", err))
	}

	return nil
}

// rollback rolls tx back unless it has been committed.
func rollback(ctx context.Context, tx pgx.Tx) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()

	// If the rollback fails, pgx closes the connection, which has the same effect.
	_ = tx.Rollback(ctx)
}

// handleSessionError reacts to a failure that is due to the session rather than to the event. It closes
// a read-only connection, and stops Run if a pooler loses prepared statements. It returns err, wrapped
// in errConnectionLost if the connection is closed and err does not explain why.
func (s *store) handleSessionError(ctx context.Context, conn *pgx.Conn, err error) error {
	switch pg.SQLState(err) {
	case pgerrcode.ReadOnlySQLTransaction:
		// The pool discards a closed connection, whatever Close returns.
		_ = conn.Close(ctx)

	case pgerrcode.DuplicatePreparedStatement, pgerrcode.InvalidSQLStatementName:
		// The handler's statements use the pool's mode, so its events would become dead letters.
		if conn.Config().DefaultQueryExecMode == pgx.QueryExecModeCacheStatement {
			err = fmt.Errorf("%w: %w", errPreparedStatements, err)
			s.stop(err)
		}
	}

	// pgx itself closes a connection when the context of a statement expires.
	timedOut := errors.Is(err, context.DeadlineExceeded) || errors.Is(err, errLocked)
	explained := timedOut || pg.SQLState(err) != ""

	if conn.IsClosed() && !explained {
		return fmt.Errorf("%w: %w", errConnectionLost, err)
	}

	return err
}

// sanitize replaces what a text column cannot store: invalid UTF-8 and NUL bytes.
func sanitize(s string) string {
	return strings.ReplaceAll(strings.ToValidUTF8(s, "\uFFFD"), "\x00", "\uFFFD")
}
