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

// work is the loop of one worker. It takes a batch of fetched messages (jobs) from the queue, handles
// their events in a transaction, and acknowledges them after the commit.
//
// It returns when the queue is closed, which happens when ctx is done. Handlers run under handlerCtx
// so that they can finish during shutdown.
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
				c.finish(ctx, j)
			}
			return
		}
	}

	// An event that needs another attempt blocks the later events of its aggregate (its partition),
	// which directly follow it in jobs.
	var blocked *partition
	for _, j := range jobs {
		if j.partition == blocked {
			continue
		}
		if finished := c.processOne(ctx, j); !finished {
			blocked = j.partition
		}
	}
}

// processOne handles a job in its own transaction. It reports whether the event is finished:
// handled, ignored, or stored as a dead letter.
func (c *Consumer) processOne(ctx context.Context, j *job) (finished bool) {
	err := c.attempt(ctx, j)
	if errors.Is(err, errCrashSuspect) {
		err = c.attemptInQuarantine(ctx, j)
	}

	switch {
	case err == nil:
		c.finish(ctx, j)
		return true

	case ctx.Err() != nil, errors.Is(err, errPreparedStatements):
		// A shutdown is not a failure. Run naks the message once the workers have exited.
		return false

	case errors.Is(err, errLocked):
		c.lockedLog.Do(func() { c.cfg.logEvent(ctx, slog.LevelWarn, errLocked.Error(), &j.event) })
		c.retryLater(ctx, j, lockedRetryDelay, stallLocked)
		return false

	default:
		return c.retryOrGiveUp(ctx, j, err)
	}
}

// attempt handles jobs in one transaction, concurrently with other workers.
func (c *Consumer) attempt(ctx context.Context, jobs ...*job) error {
	c.invoker.quarantine.RLock()
	defer c.invoker.quarantine.RUnlock()

	err := c.store.withCrashRecorded(ctx, jobs, func() error {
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
	claimed, err := c.store.claim(ctx, tx, jobs)
	if err != nil {
		return err
	}

	for i, j := range claimed.jobs {
		j.result, err = c.invoker.handleEvent(ctx, tx, j.event)
		if err != nil {
			c.store.unclaimIfCommitted(ctx, tx.Conn(), claimed.xid, claimed.jobs[i+1:])
			return err
		}
	}

	return nil
}

// finish counts a job that needs no further attempt, removes it from the queue, and acknowledges its message.
func (c *Consumer) finish(ctx context.Context, j *job) {
	c.metrics.count(j.result)
	c.finished.Add(1)

	if err := c.source.acknowledge(ctx, c.queue.remove(j)); err != nil {
		c.cfg.logEvent(ctx, slog.LevelWarn, "ack failed: the event will be redelivered as a duplicate", &j.event,
			slog.Any("error", err))
		return
	}

	c.cfg.logEvent(ctx, slog.LevelDebug, "done", &j.event, slog.String("result", string(j.result)))
}
