package ledger

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// requestReleaseSQL adds a request that follows every commit so far.
const requestReleaseSQL = `
	INSERT INTO {schema}.outbox_request (source, system_id, reason, not_before)
	SELECT $1::text, ` + statedb.SystemIDSQL + `, 'release', ` + statedb.InsertLSNSQL + ` + 1`

// RequestRelease asks the leader to publish the dead letters that an operator wants retried, and the held
// events that no dead letter blocks any longer. A release takes three steps:
//
//  1. RequestRelease writes a request without events, because more events may be held until the leader acts.
//  2. [Queue.Schedule] replaces that request by scheduled ones with [republish.ReasonRetry], which list the events.
//  3. [withDeadLettersResolved] closes their dead letters together with their receipts.
func (q Queue) RequestRelease(ctx context.Context) error {
	return q.db.Exec(ctx, "request a release", requestReleaseSQL, q.source)
}

// ensureReleaseSQL adds a request if dead letters or held events exist, and no release is waiting.
const ensureReleaseSQL = `
	WITH open (dead_letters, held_events) AS (` + deadletter.CountSQL + `
	), requested AS (` + requestReleaseSQL + `
		FROM open
		WHERE dead_letters + held_events > 0
		  AND NOT EXISTS (SELECT FROM {schema}.outbox_request WHERE source = $1 AND reason = 'release')
	)
	SELECT dead_letters + held_events > 0 FROM open`

// EnsureRelease makes sure that a release is requested if any dead letter or held event is open, and reports
// whether one is. A new leader calls it, because a failover may have lost the request.
func (q Queue) EnsureRelease(ctx context.Context) (hasOpen bool, err error) {
	return pg.QueryValue[bool](ctx, q.db.Conn, "request a release", q.db.SQL(ensureReleaseSQL), q.source)
}

// scheduleRelease replaces the requests for a release by the events that may now be published. It returns
// the last position used, or the zero position.
func (q Queue) scheduleRelease(
	ctx context.Context, session statedb.Session, requests []dueRequest, first decode.Position,
) (last decode.Position, err error) {
	err = q.db.InLeaderTx(ctx, session, func(tx statedb.DB) error {
		for _, request := range requests {
			if err := tx.Exec(ctx, "delete request", deleteRequestSQL, tx.Source, request.ID); err != nil {
				return err
			}
		}

		events, err := readReleasable(ctx, tx)
		if err != nil || len(events) == 0 {
			return err
		}

		assignPositions(events, first)
		last = events[len(events)-1].Position

		if err := insertRetries(ctx, tx, events); err != nil {
			return err
		}

		// A release is limited in size, so more events may be left.
		return Queue{newStore(tx)}.RequestRelease(ctx)
	})
	if err != nil {
		return decode.Position{}, fmt.Errorf("release held events: %w", err)
	}

	return last, nil
}

func readReleasable(ctx context.Context, tx statedb.DB) ([]Event, error) {
	rows, _ := tx.Conn.Query(ctx, tx.SQL(deadletter.ReleasableSQL), statedb.BinaryMode, tx.Source) // CollectRows returns the error.

	return pgx.CollectRows(rows, func(row pgx.CollectableRow) (event Event, err error) {
		err = row.Scan(&event.DeadLetter, &event.ID)

		return event, err
	})
}

const insertRetrySQL = `
	INSERT INTO {schema}.outbox_request (source, system_id, reason, event_ids, dead_letters, last_position)
	VALUES ($1, ` + statedb.SystemIDSQL + `, 'retry', $2, $3, $4)`

// insertRetries writes scheduled requests for events that have consecutive positions.
func insertRetries(ctx context.Context, tx statedb.DB, events []Event) error {
	for chunk := range slices.Chunk(events, statedb.ChunkSize) {
		columns := statedb.EncodeEvents(chunk)
		last := statedb.EncodePosition(chunk[len(chunk)-1].Position)

		if err := tx.Exec(ctx, "record released events", insertRetrySQL, tx.Source, columns.IDs, columns.DeadLetters, last); err != nil {
			return err
		}
	}

	return nil
}

// withDeadLettersResolved runs write, which records the delivery or the loss of events. If any of the events
// come from a release, it resolves their dead letters in the same transaction.
func withDeadLettersResolved(
	ctx context.Context, db statedb.DB, events []Event, resolution deadletter.Resolution, write func(statedb.DB) error,
) error {
	var (
		numbers []int64
		ids     []string
	)

	for _, event := range events {
		switch {
		case event.DeadLetter != 0:
			numbers = append(numbers, event.DeadLetter)
		case republish.Reason(event.Republished) == republish.ReasonRetry:
			// A message that has been read back from the stream does not have the number.
			ids = append(ids, eventid.Normalize(event.ID))
		}
	}

	if len(numbers)+len(ids) == 0 {
		return write(db)
	}

	return db.InTx(ctx, func(tx statedb.DB) error {
		if err := write(tx); err != nil {
			return err
		}

		return tx.Exec(ctx, "resolve dead letters", deadletter.FinishSQL, db.Source, resolution, numbers, ids)
	})
}
