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
)

// An event that is given up is stored in inbox_dead_letter, and its message is acknowledged. An
// operator has it handled again by setting retry_requested_at. Every process polls for such requests,
// and rebuilds the event from the row.

const deadLetterPollInterval = time.Second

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

const insertDeadLetterSQL = `
INSERT INTO {schema}.inbox_dead_letter (
    consumer, event_id, event_type, aggregate_type, aggregate_id,
    stream, stream_sequence, subject, headers, payload,
    reason_code, reason, attempts)
VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13)`

// storeDeadLetter stores a dead letter together with its inbox row, and sets j.result. If the inbox
// row exists, another process has handled the event in the meantime and nothing is stored.
func (c *Consumer) storeDeadLetter(ctx context.Context, j *job, reason string, cause error, attempts int) error {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	event := &j.event
	headers, err := json.Marshal(event.Header)
	if err != nil {
		return err
	}

	var first bool
	err = c.inTx(ctx, func(tx pgx.Tx) (err error) {
		first, err = c.cfg.Table.insertRow(ctx, tx, c.cfg.Name, event.ID)
		if err != nil {
			return err
		}
		if !first {
			return nil // The event is already recorded.
		}

		_, err = tx.Exec(ctx, c.sql(insertDeadLetterSQL),
			c.cfg.Name, event.ID, sanitize(event.Type), sanitize(event.AggregateType), sanitize(event.AggregateID),
			event.Stream, int64(event.StreamSequence), sanitize(event.Subject), string(headers), event.body,
			reason, sanitize(cause.Error()), attempts)
		return err
	})
	if err != nil {
		return err
	}

	if !first {
		j.result = resultDuplicate
		return nil
	}

	j.result = resultDead
	c.logEvent(ctx, slog.LevelError, "dead letter", event,
		slog.String("reason", reason),
		slog.Any("error", cause),
		slog.Int("attempts", attempts))

	return nil
}

const countDeadLettersSQL = "SELECT count(*) FROM {schema}.inbox_dead_letter WHERE consumer = $1 AND resolved_at IS NULL"

// pollDeadLetters serves retry requests and updates the dead letter gauge until ctx is done.
func (c *Consumer) pollDeadLetters(ctx, handlerCtx context.Context) {
	for sleepWithJitter(ctx, deadLetterPollInterval) && c.waitForDatabase(ctx) {
		c.serveRetryRequests(ctx, handlerCtx)
		c.updateDeadLetterGauge(ctx)
	}
}

// updateDeadLetterGauge leaves the gauge as it is after a failure, until the next poll.
func (c *Consumer) updateDeadLetterGauge(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	var unresolved float64
	if err := c.pool.QueryRow(ctx, c.sql(countDeadLettersSQL), unprepared, c.cfg.Name).Scan(&unresolved); err == nil {
		c.metrics.deadLetters.Set(unresolved)
	}
}

// serveRetryRequests retries each dead letter whose retry_requested_at is set.
func (c *Consumer) serveRetryRequests(ctx, handlerCtx context.Context) {
	for ctx.Err() == nil {
		dead, err := c.claimDeadLetter(ctx)
		if errors.Is(err, pgx.ErrNoRows) {
			return
		}
		if err != nil {
			c.cfg.Logger.Warn("cannot read retry requests", "error", err)
			return
		}

		err = c.retryDeadLetter(ctx, handlerCtx, dead)
		if err == nil {
			continue
		}

		// The handler has not had its turn, so the request stands.
		isPostponed := ctx.Err() != nil || errors.Is(err, errLocked)

		recordErr := c.recordFailedRetry(ctx, dead.ID, err, isPostponed)
		c.cfg.Logger.Warn("the retry of a dead letter failed", "id", dead.ID, "error", errors.Join(err, recordErr))

		if isPostponed {
			return
		}
	}
}

// claimDeadLetterSQL takes the oldest retry request of consumer $1 that no other process is taking.
//
// The NOT (...) condition keeps the retries of an aggregate in order, if $2 (Config.Ordered) is true.
// Say that the dead letters 5 and 8 are both of order 7. Then 8 is passed over while 5 is requested
// too, or is being retried in whichever process. A retry that began more than $3 ago no longer
// counts.
const claimDeadLetterSQL = `
UPDATE {schema}.inbox_dead_letter
SET retry_requested_at = NULL,
    retry_started_at = now(),
    attempts = attempts + 1
WHERE id = (
    SELECT id
    FROM {schema}.inbox_dead_letter d
    WHERE consumer = $1 AND resolved_at IS NULL AND retry_requested_at IS NOT NULL
      AND NOT ($2 AND aggregate_id <> '' AND EXISTS (
          SELECT FROM {schema}.inbox_dead_letter earlier
          WHERE earlier.consumer = $1 AND earlier.resolved_at IS NULL AND earlier.id < d.id
            AND earlier.aggregate_type = d.aggregate_type AND earlier.aggregate_id = d.aggregate_id
            AND (earlier.retry_requested_at IS NOT NULL OR earlier.retry_started_at > now() - $3::interval)))
    ORDER BY id
    LIMIT 1
    FOR UPDATE SKIP LOCKED)
RETURNING id, event_id, stream, stream_sequence, subject, headers, payload`

// claimDeadLetter returns the oldest dead letter with a retry request, or pgx.ErrNoRows. It clears
// the request before the handler runs, so that a retry cannot cause a crash loop.
func (c *Consumer) claimDeadLetter(ctx context.Context) (*deadLetter, error) {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	// A retry may wait HandlerTimeout for the lock on its aggregate, run for as long again, and
	// overrun that by ShutdownTimeout. If it has not ended by then, its process has died.
	maxDuration := 2*c.cfg.HandlerTimeout + c.cfg.ShutdownTimeout

	rows, err := c.pool.Query(ctx, c.sql(claimDeadLetterSQL), unprepared, c.cfg.Name, c.cfg.Ordered, maxDuration)
	if err != nil {
		return nil, err
	}

	return pgx.CollectExactlyOneRow(rows, pgx.RowToAddrOfStructByName[deadLetter])
}

// retryDeadLetter makes one attempt at a claimed dead letter.
func (c *Consumer) retryDeadLetter(ctx, handlerCtx context.Context, dead *deadLetter) error {
	if !c.waitForRateLimit(ctx, 1) {
		return ctx.Err()
	}

	event, err := dead.event()
	if err != nil {
		return err
	}

	c.quarantine.RLock()
	defer c.quarantine.RUnlock()

	var outcome result
	err = c.inRetriedTx(handlerCtx, func(tx pgx.Tx) (err error) {
		outcome, err = c.resolveAndHandle(handlerCtx, tx, dead.ID, event)
		return err
	})
	if err != nil {
		c.metrics.count(resultFailed)
		return err
	}

	c.metrics.count(outcome)
	c.logEvent(handlerCtx, slog.LevelInfo, "dead letter handled", &event)

	return nil
}

const resolveDeadLetterSQL = `
UPDATE {schema}.inbox_dead_letter
SET resolved_at = now(),
    resolution = 'retried'
WHERE id = $1 AND resolved_at IS NULL`

const markDeadLetterStaleSQL = "UPDATE {schema}.inbox_dead_letter SET resolution = 'stale' WHERE id = $1"

// resolveAndHandle resolves a dead letter and handles its event in tx. The inbox row already exists,
// so it is the update of the dead letter that deduplicates concurrent retries.
func (c *Consumer) resolveAndHandle(ctx context.Context, tx pgx.Tx, id int64, event Event) (result, error) {
	if err := c.lockAggregate(ctx, tx, &event); err != nil {
		return resultFailed, err
	}

	resolveCtx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	tag, err := tx.Exec(resolveCtx, c.sql(resolveDeadLetterSQL), id)
	if err != nil {
		return resultFailed, timeoutAsLocked(err)
	}
	if tag.RowsAffected() == 0 {
		return resultDuplicate, nil
	}

	outcome, err := c.handleEvent(ctx, tx, event)
	if err != nil {
		return resultFailed, err
	}

	if outcome == resultStale {
		if _, err := tx.Exec(ctx, c.sql(markDeadLetterStaleSQL), id); err != nil {
			return resultFailed, err
		}
	}

	return outcome, nil
}

const recordFailedRetrySQL = `
UPDATE {schema}.inbox_dead_letter
SET reason = $2,
    dead_at = now(),
    retry_started_at = NULL,
    retry_requested_at = CASE WHEN $3 THEN now() END
WHERE id = $1 AND resolved_at IS NULL`

// recordFailedRetry stores why a retry failed, and restores the request if it is only postponed.
func (c *Consumer) recordFailedRetry(ctx context.Context, id int64, cause error, isPostponed bool) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()

	_, err := c.pool.Exec(ctx, c.sql(recordFailedRetrySQL), unprepared, id, sanitize(cause.Error()), isPostponed)

	return err
}
