package inbox

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
	"golang.org/x/time/rate"
)

// Handler handles one event in tx, the transaction that records the event as handled. If it returns
// nil, its writes are committed. If it returns an error or panics, they are rolled back and the
// event is retried, unless the error is [Permanent].
//
// A Handler should run all its statements in tx. Each running handler occupies a connection, so handlers that
// also use the pool can exhaust it, and then wait for each other until Config.HandlerTimeout.
//
// A Handler may use savepoints, but must not commit or roll back tx, or use it after returning. It
// must be safe for concurrent use, even with one worker, because dead letters are retried alongside
// the workers. It must return once ctx is done; see [ErrHandlerStuck].
type Handler func(ctx context.Context, tx pgx.Tx, event Event) error

// invoker calls the Handler for the workers and the retrier, within the limits that they share.
type invoker struct {
	cfg     *Config
	handler Handler
	store   *store
	metrics *metrics
	limiter *rate.Limiter // nil without Config.MaxRate

	// stop makes Run shut down and return the given error.
	stop context.CancelCauseFunc

	// quarantine is write-locked while an event suspected of crashing the process is handled, and
	// read-locked for every other event.
	quarantine sync.RWMutex
}

// handleEvent calls the handler unless the version guard ignores the event.
func (inv *invoker) handleEvent(ctx context.Context, tx pgx.Tx, event Event) (result, error) {
	versioned := event.AggregateID != "" && event.AggregateVersion != 0
	if inv.cfg.VersionGuard && versioned {
		advanced, err := inv.store.advanceVersion(ctx, tx, &event)
		if err != nil {
			return resultFailed, err
		}
		if !advanced {
			inv.cfg.logEvent(ctx, slog.LevelInfo, "ignored: this version or a later one was already handled", &event)
			return resultStale, nil
		}
	}

	if err := inv.callHandler(ctx, tx, event); err != nil {
		return resultFailed, err
	}

	return resultHandled, nil
}

const advanceVersionSQL = `
INSERT INTO {schema}.inbox_version AS v (consumer, aggregate_type, aggregate_id, version)
VALUES ($1, $2, $3, $4)
ON CONFLICT (consumer, aggregate_type, aggregate_id) DO UPDATE
SET version = excluded.version
WHERE v.version < excluded.version`

// advanceVersion records the event's aggregate version if it is the highest so far, and reports
// whether it was.
func (s *store) advanceVersion(ctx context.Context, tx pgx.Tx, event *Event) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	tag, err := tx.Exec(ctx, s.sql(advanceVersionSQL),
		s.cfg.Name, sanitize(event.AggregateType), sanitize(event.AggregateID), event.AggregateVersion)
	if err != nil {
		return false, timeoutAsLocked(err)
	}

	return tag.RowsAffected() == 1, nil
}

// callHandler calls the handler with a span and a timeout, and checks that it left tx usable.
func (inv *invoker) callHandler(ctx context.Context, tx pgx.Tx, event Event) error {
	ctx, span := startSpan(ctx, event)
	ctx, cancel := context.WithTimeout(ctx, inv.cfg.HandlerTimeout)
	defer cancel()

	stopWatching := inv.stopIfHandlerHangs(ctx, tx, &event)
	defer stopWatching()

	guarded := &guardedTx{Tx: tx}
	start := time.Now()
	err := callWithRecover(ctx, inv.handler, guarded, event)
	inv.metrics.addHandlerCall(time.Since(start))

	if err == nil {
		err = guarded.checkCommittable()
	}
	if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		err = fmt.Errorf("the handler took longer than %s: %w", inv.cfg.HandlerTimeout, errors.Join(err, ctx.Err()))
	}

	endSpan(span, err)

	return err
}

// stopIfHandlerHangs stops Run if a handler ignores its timeout. The caller must call done when
// the handler has returned.
func (inv *invoker) stopIfHandlerHangs(ctx context.Context, tx pgx.Tx, event *Event) (done func()) {
	returned := make(chan struct{})
	socket := tx.Conn().PgConn().Conn()

	// ShutdownTimeout has a timer of its own. With a single timer for the sum, a process that was frozen
	// for longer than that would give up on its handlers the moment it resumes.
	timeout := time.AfterFunc(inv.cfg.HandlerTimeout, func() {
		select {
		case <-returned:
			return
		case <-time.After(inv.cfg.ShutdownTimeout):
		}

		inv.cfg.logEvent(ctx, slog.LevelError, "the handler ignores its timeout: shutting down", event)
		inv.stop(ErrHandlerStuck)

		// This ends the transaction, whose locks would hold up the next process. Unlike a pgx.Conn, the socket is
		// safe for concurrent use.
		_ = socket.Close()
	})

	return func() {
		timeout.Stop()
		close(returned)
	}
}

func callWithRecover(ctx context.Context, handler Handler, tx pgx.Tx, event Event) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("the handler panicked: %v\n%s", value, debug.Stack())
		}
	}()

	return handler(ctx, tx, event)
}

// guardedTx keeps a handler from ending the consumer's transaction. Savepoints are unaffected.
type guardedTx struct {
	pgx.Tx
	triedToEnd bool
}

func (tx *guardedTx) Commit(context.Context) error {
	tx.triedToEnd = true
	return ErrTxEnded
}

func (tx *guardedTx) Rollback(context.Context) error {
	tx.triedToEnd = true
	return ErrTxEnded
}

// checkCommittable detects a handler that reported success but broke the transaction.
func (tx *guardedTx) checkCommittable() error {
	conn := tx.Conn().PgConn()

	switch {
	case conn.IsClosed():
		return errConnectionLost
	case conn.IsBusy():
		return errors.New("the handler has not closed its rows")
	case conn.TxStatus() == txStatusFailed:
		return errors.New("the handler ignored the error of a statement that aborted the transaction")
	case tx.triedToEnd || conn.TxStatus() != txStatusActive:
		return ErrTxEnded
	default:
		return nil
	}
}

// waitForRateLimit blocks until Config.MaxRate allows n more events. It returns false if ctx does
// not last that long.
func (inv *invoker) waitForRateLimit(ctx context.Context, n int) bool {
	if inv.limiter == nil {
		return true
	}

	// WaitN would reject any n above the limiter's burst of 1.
	for range n {
		if err := inv.limiter.Wait(ctx); err != nil {
			return false
		}
	}

	return true
}
