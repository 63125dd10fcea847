package inbox

import (
	"context"
	"errors"
	"log/slog"
	"slices"

	"github.com/jackc/pgx/v5"
)

// lockedRetryDelay is long compared with the lock wait, so that an event locked by a frozen process
// occupies a worker only for a fraction of the time.
const lockedRetryDelay = 4 * statementTimeout

// work handles queued events until the queue is closed, which happens when ctx is done. Handlers
// run under handlerCtx so that they can finish during shutdown.
func (c *Consumer) work(ctx, handlerCtx context.Context) {
	for {
		jobs := c.queue.take(c.cfg.Batch)
		if jobs == nil {
			return
		}

		if c.waitForRateLimit(ctx, len(jobs)) && c.reload(ctx, jobs) {
			c.process(handlerCtx, jobs)
		}
		c.queue.release(jobs)
	}
}

// waitForRateLimit blocks until Config.MaxRate allows n more events. It returns false if ctx does
// not last that long.
func (c *Consumer) waitForRateLimit(ctx context.Context, n int) bool {
	if c.limiter == nil {
		return true
	}

	// WaitN would reject any n above the limiter's burst of 1.
	for range n {
		if err := c.limiter.Wait(ctx); err != nil {
			return false
		}
	}

	return true
}

// process handles jobs in one transaction if it can. Otherwise it handles them individually, so
// that a failure counts only against the event that caused it.
func (c *Consumer) process(ctx context.Context, jobs []*job) {
	batchable := len(jobs) > 1 && !slices.ContainsFunc(jobs, c.isCrashSuspect)
	if batchable {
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
	var err error
	if c.isCrashSuspect(j) {
		err = c.attemptInQuarantine(ctx, j)
	} else {
		err = c.attempt(ctx, j)
	}

	switch {
	case err == nil:
		c.ack(ctx, j)
		return true

	case ctx.Err() != nil, errors.Is(err, errPreparedStatements):
		// A shutdown is not a failure. Run naks the message once the workers have exited.
		return false

	case errors.Is(err, errLocked):
		c.logEvent(ctx, slog.LevelWarn, errLocked.Error(), &j.event)
		c.retryLater(j, lockedRetryDelay)
		return false

	default:
		return c.fail(ctx, j, err)
	}
}

// attempt handles jobs in one transaction, concurrently with other workers.
func (c *Consumer) attempt(ctx context.Context, jobs ...*job) error {
	c.quarantine.RLock()
	defer c.quarantine.RUnlock()

	return c.inRetriedTx(ctx, func(tx pgx.Tx) error { return c.handleInTx(ctx, tx, jobs) })
}

// handleInTx handles the jobs that are not duplicates, and sets the result of every job.
func (c *Consumer) handleInTx(ctx context.Context, tx pgx.Tx, jobs []*job) error {
	claimed, xid, err := c.claim(ctx, tx, jobs)
	if err != nil {
		return err
	}

	for i, j := range claimed {
		j.result, err = c.handleEvent(ctx, tx, j.event)
		if err != nil {
			c.unclaimIfCommitted(ctx, tx.Conn(), xid, claimed[i+1:])
			return err
		}
	}

	return nil
}

// claim inserts the inbox rows of jobs. It returns the jobs whose row is new and marks the others
// as duplicates. See insertRows for xid.
func (c *Consumer) claim(ctx context.Context, tx pgx.Tx, jobs []*job) (claimed []*job, xid string, err error) {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	inserted, xid, err := c.cfg.Table.insertRows(ctx, tx, c.cfg.Name, eventIDs(jobs))
	if err != nil {
		return nil, "", timeoutAsLocked(err)
	}

	claimed = make([]*job, 0, len(inserted))
	for _, j := range jobs {
		i := slices.Index(inserted, j.event.ID)
		if i < 0 {
			j.result = resultDuplicate
			continue
		}

		// A batch can contain an event twice. Only the first occurrence gets the row.
		inserted = slices.Delete(inserted, i, i+1)
		claimed = append(claimed, j)
	}

	return claimed, xid, nil
}

const deleteInboxRowSQL = "DELETE FROM {schema}.inbox WHERE consumer = $1 AND event_id = $2 AND xmin = $3::text::xid"

// unclaimIfCommitted cleans up after a handler that bypassed guardedTx with a COMMIT statement.
// That also commits the inbox rows of the rest of the batch, whose events would then be mistaken for
// duplicates.
//
// The connection looks the same after a ROLLBACK statement, when another process may have handled
// those events since. So only rows that transaction xid inserted are deleted.
func (c *Consumer) unclaimIfCommitted(ctx context.Context, conn *pgx.Conn, xid string, unhandled []*job) {
	if conn.PgConn().TxStatus() != txStatusIdle {
		return
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), statementTimeout)
	defer cancel()

	for _, j := range unhandled {
		if _, err := conn.Exec(ctx, c.sql(deleteInboxRowSQL), c.cfg.Name, j.event.ID, xid); err != nil {
			c.logEvent(ctx, slog.LevelError, "the event is lost: an earlier handler committed its inbox row", &j.event,
				slog.Any("error", err))
		}
	}
}

// ack removes a settled job from the queue and acknowledges its message.
func (c *Consumer) ack(ctx context.Context, j *job) {
	c.metrics.count(j.result)

	msg := c.queue.remove(j)
	if err := msg.ack(); err != nil {
		c.logEvent(ctx, slog.LevelWarn, "ack failed: the event will be redelivered as a duplicate", &j.event,
			slog.Any("error", err))
		return
	}

	c.logEvent(ctx, slog.LevelDebug, "done", &j.event, slog.String("result", string(j.result)))
}
