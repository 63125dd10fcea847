package inbox

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"time"

	"github.com/jackc/pgx/v5"
)

// Handler handles one event in tx, the transaction that records the event as handled. If it returns
// nil, its writes are committed. If it returns an error or panics, they are rolled back and the
// event is retried, unless the error is [Permanent].
//
// A Handler may use savepoints, but must not commit or roll back tx, or use it after returning. It
// must be safe for concurrent use, even with one worker, because dead letters are retried alongside
// the workers. It must return once ctx is done; see [ErrHandlerStuck].
type Handler func(ctx context.Context, tx pgx.Tx, event Event) error

// handleEvent calls the handler unless the version guard ignores the event.
func (c *Consumer) handleEvent(ctx context.Context, tx pgx.Tx, event Event) (result, error) {
	versioned := event.AggregateID != "" && event.AggregateVersion != 0
	if c.cfg.VersionGuard && versioned {
		advanced, err := c.advanceVersion(ctx, tx, &event)
		if err != nil {
			return resultFailed, err
		}
		if !advanced {
			c.logEvent(ctx, slog.LevelInfo, "ignored: this version or a later one was already handled", &event)
			return resultStale, nil
		}
	}

	if err := c.callHandler(ctx, tx, event); err != nil {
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
func (c *Consumer) advanceVersion(ctx context.Context, tx pgx.Tx, event *Event) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	tag, err := tx.Exec(ctx, c.sql(advanceVersionSQL),
		c.cfg.Name, sanitize(event.AggregateType), sanitize(event.AggregateID), event.AggregateVersion)
	if err != nil {
		return false, timeoutAsLocked(err)
	}

	return tag.RowsAffected() == 1, nil
}

// callHandler calls the handler with a span and a timeout, and checks that it left tx usable.
func (c *Consumer) callHandler(ctx context.Context, tx pgx.Tx, event Event) error {
	ctx, span := startSpan(ctx, event)
	ctx, cancel := context.WithTimeout(ctx, c.cfg.HandlerTimeout)
	defer cancel()

	defer c.watchHandler(ctx, tx, &event)()

	guarded := &guardedTx{Tx: tx}
	start := time.Now()
	err := callWithRecover(ctx, c.handler, guarded, event)
	c.metrics.handlerDuration.Observe(time.Since(start).Seconds())

	if err == nil {
		err = guarded.checkCommittable()
	}
	if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		err = fmt.Errorf("the handler took longer than %s: %w", c.cfg.HandlerTimeout, errors.Join(err, ctx.Err()))
	}

	endSpan(span, err)

	return err
}

// watchHandler stops Run if a handler ignores its timeout. The caller must call done when the handler has returned.
func (c *Consumer) watchHandler(ctx context.Context, tx pgx.Tx, event *Event) (done func()) {
	returned := make(chan struct{})
	socket := tx.Conn().PgConn().Conn()

	// The second period begins only when the first is seen to end, so that a process which was frozen for longer
	// than both still gives its handlers time to return.
	timeout := time.AfterFunc(c.cfg.HandlerTimeout, func() {
		select {
		case <-returned:
			return
		case <-time.After(c.cfg.ShutdownTimeout):
		}

		c.logEvent(ctx, slog.LevelError, "the handler ignores its timeout: shutting down", event)
		c.stop(ErrHandlerStuck)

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
