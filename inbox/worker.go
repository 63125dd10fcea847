package inbox

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5"
)

// lockedRetryDelay is the pause before another attempt at an event that another transaction has locked.
const lockedRetryDelay = 2 * time.Second

// work handles queued events until the queue is closed, which happens when ctx is done. Handlers
// run under handlerCtx so that they can finish during shutdown.
func (c *Consumer) work(ctx, handlerCtx context.Context) {
	for {
		jobs := c.queue.take(c.cfg.Batch)
		if jobs == nil {
			return
		}

		if c.invoker.waitForRateLimit(ctx, len(jobs)) && c.reload(ctx, jobs) {
			c.process(handlerCtx, jobs)
		}
		c.queue.release(jobs)
	}
}

// process handles jobs in one transaction if it can. Otherwise it handles them individually, so
// that a failure counts only against the event that caused it.
func (c *Consumer) process(ctx context.Context, jobs []*job) {
	if len(jobs) > 1 {
		if err := c.attempt(ctx, jobs...); err == nil {
			for _, j := range jobs {
				c.ack(ctx, j)
			}
			return
		}
	}

	// An unsettled event blocks the later ones in its partition, which directly follow it in jobs.
	var blocked *partition
	for _, j := range jobs {
		if j.partition == blocked {
			continue
		}
		if settled := c.processOne(ctx, j); !settled {
			blocked = j.partition
		}
	}
}

// processOne handles a job in its own transaction. It reports whether the event is settled, meaning
// that it needs no further attempt.
func (c *Consumer) processOne(ctx context.Context, j *job) (settled bool) {
	err := c.attempt(ctx, j)
	if errors.Is(err, errCrashSuspect) {
		err = c.attemptInQuarantine(ctx, j)
	}

	switch {
	case err == nil:
		c.ack(ctx, j)
		return true

	case ctx.Err() != nil, errors.Is(err, errPreparedStatements):
		// A shutdown is not a failure. Run naks the message once the workers have exited.
		return false

	case errors.Is(err, errLocked):
		c.lockedLog.Do(func() { c.cfg.logEvent(ctx, slog.LevelWarn, errLocked.Error(), &j.event) })
		c.retryLater(ctx, j, lockedRetryDelay, stallLocked)
		return false

	default:
		return c.fail(ctx, j, err)
	}
}

// attempt handles jobs in one transaction, concurrently with other workers.
func (c *Consumer) attempt(ctx context.Context, jobs ...*job) error {
	c.invoker.quarantine.RLock()
	defer c.invoker.quarantine.RUnlock()

	err := c.store.watchForCrash(ctx, jobs, func() error {
		return c.store.inRetriedTx(ctx, func(tx pgx.Tx) error { return c.handleInTx(ctx, tx, jobs) })
	})

	if errors.Is(err, errLocked) {
		for _, j := range jobs {
			j.wasLocked = true
		}
	}

	return err
}

// handleInTx handles the jobs that are not duplicates, and sets the result of every job.
func (c *Consumer) handleInTx(ctx context.Context, tx pgx.Tx, jobs []*job) error {
	claimed, xid, err := c.store.claim(ctx, tx, jobs)
	if err != nil {
		return err
	}

	for i, j := range claimed {
		j.result, err = c.invoker.handleEvent(ctx, tx, j.event)
		if err != nil {
			c.store.unclaimIfCommitted(ctx, tx.Conn(), xid, claimed[i+1:])
			return err
		}
	}

	return nil
}

const deleteInboxRowSQL = "DELETE FROM {schema}.inbox WHERE consumer = $1 AND event_id = $2 AND xmin = $3::text::xid"

// unclaimIfCommitted cleans up after a handler that bypassed guardedTx with a COMMIT statement.
// That also commits the inbox rows of the rest of the batch, whose events would then be mistaken for
// duplicates.
//
// The connection looks the same after a ROLLBACK statement, when another process may have handled
// those events since. So only rows that transaction xid inserted are deleted.
func (s *store) unclaimIfCommitted(ctx context.Context, conn *pgx.Conn, xid string, unhandled []*job) {
	if conn.PgConn().TxStatus() != txStatusIdle {
		return
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), statementTimeout)
	defer cancel()

	for _, j := range unhandled {
		if _, err := conn.Exec(ctx, s.sql(deleteInboxRowSQL), s.cfg.Name, j.event.ID, xid); err != nil {
			s.cfg.logEvent(ctx, slog.LevelError, "the event is lost: an earlier handler committed its inbox row", &j.event,
				slog.Any("error", err))
		}
	}
}

// ack removes a settled job from the queue and acknowledges its message.
func (c *Consumer) ack(ctx context.Context, j *job) {
	c.metrics.count(j.result)
	c.settled.Add(1)

	if err := c.source.acknowledge(ctx, c.queue.remove(j)); err != nil {
		c.cfg.logEvent(ctx, slog.LevelWarn, "ack failed: the event will be redelivered as a duplicate", &j.event,
			slog.Any("error", err))
		return
	}

	c.cfg.logEvent(ctx, slog.LevelDebug, "done", &j.event, slog.String("result", string(j.result)))
}
