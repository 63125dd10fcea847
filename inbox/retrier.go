package inbox

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go"
	"golang.org/x/time/rate"
)

// retrier handles dead letters again at an operator's request. A dead letter is a row of
// inbox_dead_letter with an event that the consumer has given up on. The operator sets its
// retry_requested_at; every process polls for such rows, and rebuilds the event from the row.
//
// A process takes a request by setting retry_started_at. The retry is then unfinished until its result
// is stored. Success sets resolved_at, which is NULL for an open dead letter. If the process dies first, an
// operator has to request the retry again, or resolve the row.
type retrier struct {
	cfg       *Config
	store     *store
	invoker   *invoker
	metrics   *metrics
	lockedLog *rate.Sometimes // shared with the workers
}

const (
	deadLetterPollInterval = time.Second

	// unfinishedLogInterval limits the warnings about unfinished retries.
	unfinishedLogInterval = time.Minute
)

// deadLetter is the part of an inbox_dead_letter row from which its event can be rebuilt.
type deadLetter struct {
	ID             int64
	EventID        string
	Stream         string
	StreamSequence int64
	Subject        string
	Headers        []byte
	Payload        []byte
}

func (d *deadLetter) event() (Event, error) {
	var header nats.Header
	if err := json.Unmarshal(d.Headers, &header); err != nil {
		return Event{}, fmt.Errorf("read headers: %w", err)
	}

	event := decode(d.Subject, header, d.Payload)
	event.ID = d.EventID
	event.Stream = d.Stream
	event.StreamSequence = uint64(d.StreamSequence)

	return event, nil
}

// pollDeadLetters serves retry requests and reports on the dead letters until ctx is done.
func (r *retrier) pollDeadLetters(ctx, handlerCtx context.Context) {
	unfinishedLog := &rate.Sometimes{Interval: unfinishedLogInterval}

	for sleepWithJitter(ctx, deadLetterPollInterval) && r.store.waitForDatabase(ctx) {
		r.serveRetryRequests(ctx, handlerCtx)
		r.reportDeadLetters(ctx, unfinishedLog)
	}
}

// summarizeDeadLettersSQL counts the unresolved dead letters of consumer $1 and stream $3, and lists those whose
// retry has been unfinished for longer than $2.
const summarizeDeadLettersSQL = `
SELECT count(*),
       array_agg(id ORDER BY id) FILTER (WHERE retry_started_at < now() - $2::interval)
FROM {schema}.inbox_dead_letter
WHERE consumer = $1 AND stream = $3 AND resolved_at IS NULL`

// reportDeadLetters updates the dead letter gauge, and warns of retries that should have finished by now.
func (r *retrier) reportDeadLetters(ctx context.Context, unfinishedLog *rate.Sometimes) {
	var (
		unresolved int64
		unfinished []int64
	)

	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	overdueAfter := aggregateLockTimeout + r.cfg.HandlerTimeout + r.cfg.ShutdownTimeout

	row := r.store.pool.QueryRow(ctx, r.store.sql(summarizeDeadLettersSQL), unprepared, r.cfg.Name, overdueAfter, r.cfg.Stream)
	if err := row.Scan(&unresolved, &unfinished); err != nil {
		return // The next poll reports an outage.
	}

	r.metrics.setDeadLetters(unresolved)

	if len(unfinished) > 0 {
		unfinishedLog.Do(func() {
			r.cfg.Logger.Warn("the retry of a dead letter is unfinished: if its process has died, set retry_requested_at again",
				"ids", unfinished, "blocks_later_retries", r.cfg.Ordered)
		})
	}
}

// serveRetryRequests makes one pass over the dead letters whose retry_requested_at is set. One that is
// postponed waits for the next pass, so that a locked aggregate does not keep the others from their turn.
func (r *retrier) serveRetryRequests(ctx, handlerCtx context.Context) {
	var lastID int64

	for ctx.Err() == nil {
		dead, err := r.startRetry(ctx, lastID)
		if errors.Is(err, pgx.ErrNoRows) {
			return
		}
		if err != nil {
			r.cfg.Logger.Warn("cannot read retry requests", "error", err)
			return
		}
		lastID = dead.ID

		err = r.retryDeadLetter(ctx, handlerCtx, dead)
		switch {
		case err == nil:
			// The transaction of the handler has stored the outcome.
		case errors.Is(err, errLocked):
			r.lockedLog.Do(func() { r.cfg.Logger.Warn("a retry is postponed: its aggregate is locked", "id", dead.ID) })
			r.finishRetry(ctx, postponeRetrySQL, dead.ID)
		case ctx.Err() != nil:
			r.finishRetry(ctx, postponeRetrySQL, dead.ID)
		default:
			r.metrics.count(resultFailed)
			r.cfg.Logger.Warn("the retry of a dead letter failed", "id", dead.ID, "error", err)
			r.finishRetry(ctx, failRetrySQL, dead.ID, sanitize(err.Error()))
		}
	}
}

// startRetrySQL takes the first retry request of consumer $1 and stream $4 after ID $3 that no other process
// is taking. On another stream, the same name may have another handler.
//
// The NOT (...) condition keeps the retries of an aggregate in order, if $2 (Config.Ordered) is true.
// Say that the dead letters 5 and 8 are both of order 7. Then 8 is passed over while 5 is requested
// too, or its retry is unfinished. There is no timeout, because a process that has lost its database
// continues with 5 when the outage ends, however long it was.
const startRetrySQL = `
UPDATE {schema}.inbox_dead_letter
SET retry_requested_at = NULL,
    retry_started_at = now()
WHERE id = (
    SELECT id
    FROM {schema}.inbox_dead_letter d
    WHERE consumer = $1 AND stream = $4 AND id > $3 AND resolved_at IS NULL AND retry_requested_at IS NOT NULL
      AND NOT ($2 AND aggregate_id <> '' AND EXISTS (
          SELECT FROM {schema}.inbox_dead_letter earlier
          WHERE earlier.consumer = $1 AND earlier.stream = $4 AND earlier.resolved_at IS NULL AND earlier.id < d.id
            AND earlier.aggregate_type = d.aggregate_type AND earlier.aggregate_id = d.aggregate_id
            AND (earlier.retry_requested_at IS NOT NULL OR earlier.retry_started_at IS NOT NULL)))
    ORDER BY id
    LIMIT 1
    FOR UPDATE SKIP LOCKED)
RETURNING id, event_id, stream, stream_sequence, subject, headers, payload`

// startRetry returns the first dead letter after afterID with a retry request, or pgx.ErrNoRows. It clears
// the request before the handler runs, so that a retry cannot cause a crash loop.
func (r *retrier) startRetry(ctx context.Context, afterID int64) (*deadLetter, error) {
	// If a shutdown canceled the statement, it might still commit, and leave the retry unfinished.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), statementTimeout)
	defer cancel()

	// CollectExactlyOneRow returns the error of Query too.
	rows, _ := r.store.pool.Query(ctx, r.store.sql(startRetrySQL), unprepared, r.cfg.Name, r.cfg.Ordered, afterID, r.cfg.Stream)

	return pgx.CollectExactlyOneRow(rows, pgx.RowToAddrOfStructByName[deadLetter])
}

// retryDeadLetter makes one attempt at a dead letter that startRetry has returned.
func (r *retrier) retryDeadLetter(ctx, handlerCtx context.Context, dead *deadLetter) error {
	if !r.invoker.waitForRateLimit(ctx, 1) {
		return ctx.Err()
	}

	event, err := dead.event()
	if err != nil {
		return err
	}

	r.invoker.quarantine.RLock()
	defer r.invoker.quarantine.RUnlock()

	var outcome result
	err = r.store.inRetriedTx(handlerCtx, func(tx pgx.Tx) (err error) {
		outcome, err = r.resolveAndHandle(handlerCtx, tx, dead.ID, event)
		return err
	})
	if err != nil {
		return err
	}

	r.metrics.count(outcome)
	r.cfg.logEvent(handlerCtx, slog.LevelInfo, "dead letter handled", &event)

	return nil
}

const resolveDeadLetterSQL = `
UPDATE {schema}.inbox_dead_letter
SET resolved_at = now(),
    resolution = 'retried',
    attempts = attempts + 1
WHERE id = $1 AND resolved_at IS NULL`

const markDeadLetterStaleSQL = "UPDATE {schema}.inbox_dead_letter SET resolution = 'stale' WHERE id = $1"

// resolveAndHandle resolves a dead letter and handles its event in tx. The inbox row already exists,
// so it is the update of the dead letter that deduplicates concurrent retries.
func (r *retrier) resolveAndHandle(ctx context.Context, tx pgx.Tx, id int64, event Event) (result, error) {
	if err := r.store.lockAggregate(ctx, tx, &event); err != nil {
		return resultFailed, err
	}

	resolveCtx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	tag, err := tx.Exec(resolveCtx, r.store.sql(resolveDeadLetterSQL), id)
	if err != nil {
		return resultFailed, timeoutAsLocked(err)
	}
	if tag.RowsAffected() == 0 {
		return resultDuplicate, nil
	}

	outcome, err := r.invoker.handleEvent(ctx, tx, event)
	if err != nil {
		return resultFailed, err
	}

	if outcome == resultStale {
		if _, err := tx.Exec(ctx, r.store.sql(markDeadLetterStaleSQL), id); err != nil {
			return resultFailed, err
		}
	}

	return outcome, nil
}

const failRetrySQL = `
UPDATE {schema}.inbox_dead_letter
SET reason = $2,
    attempts = attempts + 1,
    dead_at = now(),
    retry_started_at = NULL
WHERE id = $1 AND resolved_at IS NULL`

// postponeRetrySQL restores the request of a retry whose handler has not had its turn.
const postponeRetrySQL = `
UPDATE {schema}.inbox_dead_letter
SET retry_requested_at = now(),
    retry_started_at = NULL
WHERE id = $1 AND resolved_at IS NULL`

// finishRetry stores the outcome of a retry that has not resolved its dead letter, even during a shutdown.
func (r *retrier) finishRetry(ctx context.Context, statement string, id int64, args ...any) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()

	args = append([]any{unprepared, id}, args...)
	if _, err := r.store.pool.Exec(ctx, r.store.sql(statement), args...); err != nil {
		r.cfg.Logger.Warn("cannot store the outcome of a retry", "id", id, "error", err)
	}
}
