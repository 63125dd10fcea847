package ledger

import (
	"context"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// RequestRelease asks the leader to publish the dead letters that an operator has queued for a retry,
// and the events that no dead letter blocks any longer.
//
// While an event of order 42 is a dead letter, the later events of that order are held: stored
// instead of published. More may arrive until the leader acts, so the request lists no events. The
// leader lists them itself in scheduleRelease, at a moment when no event is in flight.
func (q Queue) RequestRelease(ctx context.Context) error {
	return q.exec(ctx, "request a release", requestReleaseSQL, q.source)
}

// requestReleaseSQL adds a request that follows every commit so far.
const requestReleaseSQL = `
	INSERT INTO {schema}.outbox_receipt (source, state, system_id, reason, not_before)
	SELECT $1::text, 'queued', ` + systemIDSQL + `, 'release', pg_current_wal_insert_lsn() + 1`

// resumeReleaseSQL adds a request if dead letters or held events exist, and no request is waiting.
const resumeReleaseSQL = `
	WITH open (dead_letters, held_events) AS (` + deadletter.CountSQL + `
	), requested AS (` + requestReleaseSQL + `
		FROM open
		WHERE dead_letters + held_events > 0
		  AND NOT EXISTS (SELECT FROM {schema}.outbox_receipt WHERE source = $1 AND state = 'queued' AND reason = 'release')
	)
	SELECT dead_letters + held_events > 0 FROM open`

// ResumeRelease reports whether any dead letter or held event is unresolved, and if so, makes sure
// that a release is requested. The leader calls it because a failover may have lost the request.
func (q Queue) ResumeRelease(ctx context.Context) (hasOpen bool, err error) {
	return pg.QueryValue[bool](ctx, q.db, "request a release", q.sql(resumeReleaseSQL), q.source)
}

const scheduleReleasedSQL = `
	INSERT INTO {schema}.outbox_receipt (source, state, system_id, reason, event_ids, dead_letters, last_position)
	VALUES ($1, 'queued', ` + systemIDSQL + `, 'retry', $2, $3, $4)`

// scheduleRelease replaces the requests by the events that may now be published, and gives those events
// consecutive positions from first on. It returns the last position, or zero if there are no events.
// It must run within inLeaderTx.
//
// A release is limited in size, so one that has found events requests another release at a later LSN.
func (q Queue) scheduleRelease(ctx context.Context, requests []dueRequest, first decode.Position) (last decode.Position, err error) {
	for _, request := range requests {
		if err := q.exec(ctx, "delete request", deleteRequestSQL, q.source, request.ID); err != nil {
			return last, err
		}
	}

	rows, _ := q.db.Query(ctx, q.sql(deadletter.ReleasableSQL), binaryMode, q.source) // CollectRows returns the error.

	released, err := pgx.CollectRows(rows, pgx.RowToStructByPos[deadletter.Ref])
	if err != nil || len(released) == 0 {
		return last, err
	}

	next := first

	for chunk := range slices.Chunk(released, chunkSize) {
		ids := make([]string, len(chunk))
		numbers := make([]int64, len(chunk))

		for i, row := range chunk {
			ids[i] = row.EventID
			numbers[i] = row.Number

			last = next
			next.Ordinal++
		}

		if err := q.exec(ctx, "record released events", scheduleReleasedSQL, q.source, ids, numbers, appendPosition(nil, last)); err != nil {
			return last, err
		}
	}

	return last, q.RequestRelease(ctx)
}

// withDeadLettersResolved runs write, which records the delivery or loss of events. If any of the
// events come from a release, it resolves their dead letters in the same transaction.
func (s store) withDeadLettersResolved(ctx context.Context, events []Event, resolution deadletter.Resolution, write func(Ledger) error) error {
	var (
		numbers []int64
		ids     []string
	)

	for _, event := range events {
		switch {
		case event.DeadLetter != 0:
			numbers = append(numbers, event.DeadLetter)
		case Reason(event.Republished) == ReasonRetry:
			// A message that has been read back does not have the number.
			ids = append(ids, NormalizeID(event.ID))
		}
	}

	if len(numbers)+len(ids) == 0 {
		return write(s.ledger())
	}

	return s.inTx(ctx, func(tx Ledger) error {
		if err := write(tx); err != nil {
			return err
		}

		return tx.exec(ctx, "resolve dead letters", deadletter.FinishSQL, s.source, resolution, numbers, ids)
	})
}
