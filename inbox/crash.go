package inbox

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"
)

// An event can kill the process, as when its handler runs out of memory. JetStream then redelivers
// it, and it would kill the next process too.
//
// A crashed process cannot record anything, so a crash is counted before the handler runs, and
// withdrawn if the process survives. That is done only for redelivered events: the first crash that
// an event causes is not counted. The count is the column crashes of the event's row in inbox_attempt,
// whose column attempts counts the errors of the handler.
//
// An event that is left with a count was running when a process died, possibly along with the one
// that was to blame. It is a suspect, and runs alone from then on. For an event that crashes every
// time:
//
//	delivery  count before  what happens
//	1         0             it runs, and nothing is counted
//	2         0             it runs alongside others, with a count of 1
//	3 and 4   1 and 2       errCrashSuspect: it runs alone, with a count of 2 and then 3
//	5         3             errCrash: it becomes a dead letter without running

// maxCrashes is the number of counted crashes after which an event becomes a dead letter.
const maxCrashes = 3

var (
	// errCrash means "give up": the event has reached maxCrashes. It becomes the reason of the dead
	// letter.
	errCrash = errors.New("the process crashed while the event was being handled")

	// errCrashSuspect means "run it alone". It only sends the worker to attemptInQuarantine, and is
	// never logged or stored.
	errCrashSuspect = errors.New("a process has died while the event was being handled")
)

// recordFirstCrashSQL sets the count of the events $2 to 1, and returns their IDs. It leaves out the
// suspects, which have a count already.
const recordFirstCrashSQL = `
INSERT INTO {schema}.inbox_attempt AS a (consumer, event_id, crashes)
SELECT $1, unnest($2::text[]), 1
ON CONFLICT (consumer, event_id) DO UPDATE
SET crashes = 1
WHERE a.crashes = 0
RETURNING event_id`

// withCrashRecorded counts a crash for each redelivered job, calls handle, and withdraws the counts. If a
// job has a count already, it returns errCrashSuspect without calling handle.
func (s *store) withCrashRecorded(ctx context.Context, jobs []*job, handle func() error) error {
	var redelivered []string

	for _, j := range jobs {
		if j.event.Delivery > 1 {
			redelivered = append(redelivered, j.event.ID)
		}
	}

	if len(redelivered) == 0 {
		return handle()
	}

	// A batch can contain an event twice. Sorting also keeps two processes from deadlocking.
	slices.Sort(redelivered)
	redelivered = slices.Compact(redelivered)

	var counted []string

	err := s.retryTransient(ctx, func() (err error) {
		counted, err = s.recordFirstCrash(ctx, redelivered)
		return err
	})
	if err != nil {
		return err
	}

	err = errCrashSuspect
	if len(counted) == len(redelivered) {
		err = handle()
	}

	// This call must not be deferred. A handler may end its goroutine with runtime.Goexit, as
	// t.FailNow does in a test. That stops the consumer and has to count as a crash, but it would run
	// a deferred call.
	s.withdrawCrashes(ctx, counted)

	return err
}

// recordFirstCrash counts a crash for those of the events that have none, and returns their IDs.
func (s *store) recordFirstCrash(ctx context.Context, eventIDs []string) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	// CollectRows returns the error of Query too.
	rows, _ := s.pool.Query(ctx, s.sql(recordFirstCrashSQL), unprepared, s.cfg.Name, eventIDs)

	counted, err := pgx.CollectRows(rows, pgx.RowTo[string])
	if err != nil {
		return nil, fmt.Errorf("%w: count crash: %w", errDatabaseDown, err)
	}

	return counted, nil
}

// attemptInQuarantine handles a suspect while no other handler runs, so that a crash is attributed to the right
// event.
func (c *Consumer) attemptInQuarantine(ctx context.Context, j *job) error {
	c.invoker.quarantine.Lock()
	defer c.invoker.quarantine.Unlock()

	if err := c.store.retryTransient(ctx, func() error { return c.store.recordCrash(ctx, j) }); err != nil {
		return err
	}

	err := c.store.inRetriedTx(ctx, func(tx pgx.Tx) error { return c.handleInTx(ctx, tx, []*job{j}) })

	// As in withCrashRecorded, this call must not be deferred.
	c.store.withdrawCrashes(ctx, []string{j.event.ID})

	return err
}

// recordCrashSQL affects no row once the count has reached $3.
const recordCrashSQL = `
INSERT INTO {schema}.inbox_attempt AS a (consumer, event_id, crashes)
VALUES ($1, $2, 1)
ON CONFLICT (consumer, event_id) DO UPDATE
SET crashes = a.crashes + 1,
    last_failed_at = now()
WHERE a.crashes < $3`

// recordCrash increments an event's crash count, or returns errCrash if it has reached maxCrashes.
func (s *store) recordCrash(ctx context.Context, j *job) error {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	tag, err := s.pool.Exec(ctx, s.sql(recordCrashSQL), unprepared, s.cfg.Name, j.event.ID, maxCrashes)
	if err != nil {
		return fmt.Errorf("%w: count crash: %w", errDatabaseDown, err)
	}
	if tag.RowsAffected() == 0 {
		return errCrash
	}

	return nil
}

// withdrawCrashesSQL resets the count of the events $2. It deletes their rows, except for those that
// also count failures of the handler.
const withdrawCrashesSQL = `
WITH deleted AS (
    DELETE FROM {schema}.inbox_attempt
    WHERE consumer = $1 AND event_id = ANY ($2) AND attempts = 0
)
UPDATE {schema}.inbox_attempt
SET crashes = 0
WHERE consumer = $1 AND event_id = ANY ($2) AND attempts > 0`

// withdrawCrashes records that the process has survived the events, even during a shutdown.
func (s *store) withdrawCrashes(ctx context.Context, eventIDs []string) {
	if len(eventIDs) == 0 {
		return
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()

	if _, err := s.pool.Exec(ctx, s.sql(withdrawCrashesSQL), unprepared, s.cfg.Name, eventIDs); err != nil {
		s.cfg.Logger.Warn("cannot reset the crash count", "event_id", eventIDs[0], "events", len(eventIDs), "error", err)
	}
}
