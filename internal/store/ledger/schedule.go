package ledger

import (
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Schedule gives positions to the events of the requests that are due. It returns the last position used, or
// the zero position if there were no such events. Events that have been discarded since their request are dropped.
//
// The stream must stay ordered by position, because its newest message tells the next leader where to
// resume. WAL records are aligned, so the leader uses an odd LSN, at which no transaction commits:
//
//	LSN 96, ordinal 0    an event from the slot
//	LSN 103, ordinal 0   the first requested event
//	LSN 103, ordinal 1   the second requested event
//	LSN 104, ordinal 0   the next event from the slot
//
// The positions are stored before anything is published. If the leader crashes after the first
// requested event, its successor finds that message in the stream, and publishes only the second.
//
// The caller must ensure that:
//
//  1. first is at an odd LSN, and follows everything that has been published or scheduled.
//  2. No event is in flight, and every delivery so far has its receipt.
//
// Schedule returns [statedb.ErrConflict] if the session has lost the slot. A leader that was frozen might
// otherwise use a position that its successor has already passed, and the events would never be published.
func (q Queue) Schedule(ctx context.Context, session statedb.Session, first decode.Position) (decode.Position, error) {
	// A request that has to follow every commit before LSN 104 is due at 103 already.
	nextCommitLSN := first.CommitLSN + 1

	due, err := statedb.Collect[dueRequest](ctx, q.db, "read requests", dueRequestsSQL, q.source, nextCommitLSN.String())
	if err != nil || len(due) == 0 {
		return decode.Position{}, err
	}

	// A release waits until the other requests have been published. Those may add held events, or may stem
	// from an earlier release whose dead letters are not resolved yet.
	others := slices.DeleteFunc(slices.Clone(due), func(r dueRequest) bool { return r.Reason == republish.ReasonRelease })
	if len(others) == 0 {
		return q.scheduleRelease(ctx, session, due, first)
	}

	return q.scheduleRequests(ctx, session, others, first)
}

const dueRequestsSQL = `
	SELECT id, reason, after_id
	FROM {schema}.outbox_request
	WHERE source = $1 AND last_position IS NULL AND not_before <= $2::text::pg_lsn
	ORDER BY id`

// dueRequest is a row of dueRequestsSQL. It has no events, because a backfill can have millions.
type dueRequest struct {
	ID      int64
	Reason  republish.Reason
	AfterID int64
}

// scheduleRequests schedules each request in a transaction of its own.
func (q Queue) scheduleRequests(
	ctx context.Context, session statedb.Session, requests []dueRequest, first decode.Position,
) (last decode.Position, err error) {
	published, err := q.readPublished(ctx, requests, session.Timeline)
	if err != nil {
		return decode.Position{}, err
	}

	next := first

	for _, request := range requests {
		var events []Event

		err := q.db.InLeaderTx(ctx, session, func(tx statedb.DB) (err error) {
			events, err = q.scheduleRequest(ctx, tx, request, published, next)

			return err
		})
		if err != nil {
			return decode.Position{}, fmt.Errorf("assign positions to queued events: %w", err)
		}

		if len(events) > 0 {
			last = events[len(events)-1].Position
			next.Ordinal = last.Ordinal + 1
		}
	}

	return last, nil
}

// readPublished reads the receipts that could satisfy one of the requests.
func (q Queue) readPublished(ctx context.Context, requests []dueRequest, timeline uint32) (*republish.Published, error) {
	afterID := int64(math.MaxInt64)
	hasOnlyRepetitions := true

	for _, request := range requests {
		afterID = min(afterID, request.AfterID)
		hasOnlyRepetitions = hasOnlyRepetitions && request.Reason.IsRepetition()
	}

	published := republish.NewPublished(timeline)

	// No event from the slot satisfies a repetition, and those events are the bulk of the receipts.
	cursor := q.cursor(afterID, isStored)
	if hasOnlyRepetitions {
		cursor = q.cursor(afterID, isStored, hasRepublished)
	}

	for {
		page, err := cursor.Next(ctx)
		if err != nil || len(page) == 0 {
			return published, err
		}

		for _, r := range page {
			events, err := r.Decode()
			if err != nil {
				return nil, err
			}

			published.Add(events)
		}
	}
}

const (
	readRequestSQL     = `SELECT event_ids, reasons, dead_letters FROM {schema}.outbox_request WHERE source = $1 AND id = $2`
	narrowRequestSQL   = `UPDATE {schema}.outbox_request SET event_ids = $3, reasons = $4, dead_letters = $5 WHERE source = $1 AND id = $2`
	setLastPositionSQL = `UPDATE {schema}.outbox_request SET last_position = $3 WHERE source = $1 AND id = $2`
	deleteRequestSQL   = `DELETE FROM {schema}.outbox_request WHERE source = $1 AND id = $2`
)

// scheduleRequest returns the events of a request that still have to be published, with their new positions.
// If there are none, it deletes the request.
func (q Queue) scheduleRequest(
	ctx context.Context, tx statedb.DB, request dueRequest, published *republish.Published, first decode.Position,
) ([]Event, error) {
	var stored statedb.EventColumns

	row := tx.QueryRow(ctx, readRequestSQL, statedb.BinaryMode, tx.Source, request.ID)
	if err := row.Scan(&stored.IDs, &stored.Reasons, &stored.DeadLetters); err != nil {
		return nil, fmt.Errorf("read request: %w", err)
	}

	events, err := decodeEvents(stored, request.Reason)
	if err != nil {
		return nil, err
	}

	isDiscarded, err := EventSets{newStore(tx)}.Among(ctx, stored.IDs, q.named(isDiscard))
	if err != nil {
		return nil, err
	}

	// An empty ID stands for NULL, and identifies no event.
	delete(isDiscarded, "")

	events = slices.DeleteFunc(events, func(e Event) bool { return isDiscarded[e.ID] || published.Satisfies(e) })
	if len(events) == 0 {
		return nil, tx.Exec(ctx, "delete request", deleteRequestSQL, tx.Source, request.ID)
	}

	// A position is derived from the event's index, so the published events must leave the row too.
	if len(events) < len(stored.IDs) {
		kept := statedb.EncodeEvents(events)

		err := tx.Exec(ctx, "narrow request", narrowRequestSQL, tx.Source, request.ID, kept.IDs, kept.Reasons, kept.DeadLetters)
		if err != nil {
			return nil, err
		}
	}

	assignPositions(events, first)
	last := statedb.EncodePosition(events[len(events)-1].Position)

	return events, tx.Exec(ctx, "store position", setLastPositionSQL, tx.Source, request.ID, last)
}

// unscheduleSQL makes every entry that has a position, or that stems from another cluster, a waiting request.
//
// A refill keeps its ID, and so its turn. That ID also becomes its after_id, so that its lost delivery does
// not satisfy the request. Events that had no reason of their own are recovered, and a replay
// remains a replay.
const unscheduleSQL = `
	WITH refill AS (
		DELETE FROM {schema}.outbox_receipt
		WHERE source = $1 AND state = 'queued'
		RETURNING id, event_ids, reasons, dead_letters, pruned, stored_at
	), converted AS (
		INSERT INTO {schema}.outbox_request (
			source, system_id, reason, after_id,
			id, event_ids, reasons, dead_letters, pruned, requested_at)
		SELECT $1, ` + statedb.SystemIDSQL + `, 'recover', id,
		       id, event_ids, reasons, dead_letters, pruned, stored_at
		FROM refill
	)
	UPDATE {schema}.outbox_request
	SET last_position = NULL, not_before = '0/0', system_id = ` + statedb.SystemIDSQL + `
	WHERE source = $1 AND (last_position IS NOT NULL OR system_id <> ` + statedb.SystemIDSQL + `)`

// Unschedule discards the positions of all queued events, for use when they do not belong to this server's
// WAL. The leader then schedules the events again as soon as possible, in the order in which they were
// queued. No leader may be publishing queued events meanwhile.
func (q Queue) Unschedule(ctx context.Context) error {
	return q.db.Exec(ctx, "queue events again", unscheduleSQL, q.source)
}

const hasOtherClusterSQL = `SELECT EXISTS (` + entriesSQL + ` AND system_id <> ` + statedb.SystemIDSQL + `)`

// UnscheduleAfterUpgrade calls [Queue.Unschedule] if any entry stems from another PostgreSQL cluster. The
// entries of this cluster lose their positions too, or they would overtake the older events.
func (q Queue) UnscheduleAfterUpgrade(ctx context.Context) error {
	hasOtherCluster, err := queryValue[bool](ctx, q.store, hasOtherClusterSQL, q.source)
	if err != nil || !hasOtherCluster {
		return err
	}

	return q.Unschedule(ctx)
}

// postponeRepetitionsSQL excludes the reasons for which [republish.Reason.IsRepetition] is false.
const postponeRepetitionsSQL = `
	UPDATE {schema}.outbox_request
	SET not_before = pg_current_wal_lsn()
	WHERE source = $1 AND last_position IS NULL AND reason NOT IN ('recover', 'backfill')
	  AND not_before < pg_current_wal_lsn()`

// PostponeRepetitions makes the waiting replays, retries and releases due at the current end of the
// WAL. A new leader must call it before it schedules anything, because its predecessor may still be sending.
// A replay that is due at LSN 200 could otherwise be dropped:
//
//	leader A  sends the event at LSN 300, and freezes before the message is out
//	leader B  takes over at LSN 150, and schedules the replay at 199
//	leader A  resumes, and its message is stored
//	leader B  finds that message, and concludes that everything up to 300 is published
//
// A recovery or backfill is not postponed, because its rows should precede newer ones. If such rows are
// dropped in this way, they have no receipt at all, and the audit finds them again.
func (q Queue) PostponeRepetitions(ctx context.Context) error {
	return q.db.Exec(ctx, "postpone requests", postponeRepetitionsSQL, q.source)
}
