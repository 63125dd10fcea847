package inbox

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"github.com/jackc/pgx/v5"
)

// maxCrashes is the number of crashes in quarantine after which an event becomes a dead letter.
const maxCrashes = 3

var errCrash = errors.New("the process crashed while the event was being handled")

// isCrashSuspect reports whether an event has been delivered more often than ordinary failures can
// explain, which suggests that handling it crashes the process.
func (c *Consumer) isCrashSuspect(j *job) bool {
	return j.event.Delivery > max(c.cfg.MaxAttempts, maxCrashes)
}

// attemptInQuarantine handles a crash suspect while no other handler runs, so that a crash is
// attributed to the right event. A crashed process cannot record anything, so the crash is counted
// in advance and the count is reset if the process survives.
func (c *Consumer) attemptInQuarantine(ctx context.Context, j *job) error {
	c.quarantine.Lock()
	defer c.quarantine.Unlock()

	if err := c.retryTransient(ctx, func() error { return c.countCrash(ctx, j) }); err != nil {
		return err
	}

	err := c.inRetriedTx(ctx, func(tx pgx.Tx) error { return c.handleInTx(ctx, tx, []*job{j}) })

	// This call must not be deferred, because runtime.Goexit counts as a crash.
	c.resetCrashes(ctx, j)

	return err
}

const countCrashSQL = `
INSERT INTO {schema}.inbox_attempt AS a (consumer, event_id, crashes)
VALUES ($1, $2, 1)
ON CONFLICT (consumer, event_id) DO UPDATE
SET crashes = a.crashes + 1,
    last_failed_at = now()
WHERE a.crashes < $3`

// countCrash increments an event's crash count, or returns errCrash if it has reached maxCrashes.
func (c *Consumer) countCrash(ctx context.Context, j *job) error {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	tag, err := c.pool.Exec(ctx, c.sql(countCrashSQL), unprepared, c.cfg.Name, j.event.ID, maxCrashes)
	if err != nil {
		return fmt.Errorf("%w: count crash: %w", errDatabaseDown, err)
	}
	if tag.RowsAffected() == 0 {
		return errCrash
	}

	return nil
}

const resetCrashesSQL = "UPDATE {schema}.inbox_attempt SET crashes = 0 WHERE consumer = $1 AND event_id = $2"

func (c *Consumer) resetCrashes(ctx context.Context, j *job) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()

	if _, err := c.pool.Exec(ctx, c.sql(resetCrashesSQL), unprepared, c.cfg.Name, j.event.ID); err != nil {
		c.logEvent(ctx, slog.LevelWarn, "cannot reset the crash count", &j.event, slog.Any("error", err))
	}
}
