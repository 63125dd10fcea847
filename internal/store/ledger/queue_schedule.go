package ledger

import (
	"context"
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

// Schedule schedules the requests that are due. A request lists events that a command, such as replay,
// wants to have published from the table. Scheduling it gives each event a position in commit order.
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
// Positions are consecutive from first, which must follow everything that has been published or
// scheduled. All deliveries so far must be recorded, so that Schedule can leave out what is
// [alreadyPublished]. It returns the last position used, or zero, and [ErrConflict] if the session
// has lost the slot.
func (q Queue) Schedule(ctx context.Context, session Session, first decode.Position) (last decode.Position, err error) {
	// A request that has to follow every commit before LSN 104 is due at 103 already.
	nextCommitLSN := first.CommitLSN + 1

	requests, err := collect[dueRequest](ctx, q.store, dueRequestsSQL, q.source, nextCommitLSN.String())
	if err != nil || len(requests) == 0 {
		return last, err
	}

	// A request to release held events waits until the other requests have been published. Those may
	// add held events, or may stem from an earlier release whose dead letters are not resolved yet.
	others := slices.DeleteFunc(slices.Clone(requests), func(r dueRequest) bool { return r.Reason == ReasonRelease })
	if len(others) > 0 {
		return q.scheduleRequests(ctx, session, others, first)
	}

	err = q.inLeaderTx(ctx, session, func(tx Ledger) (err error) {
		last, err = tx.Queue.scheduleRelease(ctx, requests, first)

		return err
	})
	if err != nil {
		return decode.Position{}, fmt.Errorf("release held events: %w", err)
	}

	return last, nil
}

// dueRequestsSQL lists the requests of source $1 that may be scheduled at LSN $2. The column
// last_position is empty until a request has been scheduled.
const dueRequestsSQL = `
	SELECT id, reason, after_id
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND state = 'queued' AND last_position = '' AND not_before <= $2::text::pg_lsn
	ORDER BY id`

type dueRequest struct {
	ID      int64
	Reason  Reason
	AfterID int64
}

// scheduleRequests schedules each request in a transaction of its own, and returns the last position used.
func (q Queue) scheduleRequests(ctx context.Context, session Session, requests []dueRequest, first decode.Position) (last decode.Position, err error) {
	published, err := q.readAlreadyPublished(ctx, session, requests)
	if err != nil {
		return last, err
	}

	next := first

	for _, request := range requests {
		var events int

		err := q.inLeaderTx(ctx, session, func(tx Ledger) (err error) {
			events, err = tx.Queue.scheduleRequest(ctx, request, published, next)

			return err
		})
		if err != nil {
			return decode.Position{}, fmt.Errorf("assign positions to queued events: %w", err)
		}

		if events > 0 {
			next.Ordinal += uint64(events)

			last = next
			last.Ordinal--
		}
	}

	return last, nil
}

const (
	lockSourceSQL = `SELECT FROM {schema}.outbox_source WHERE source = $1 FOR UPDATE`

	// holdsSlotSQL also accepts a free slot while WAL sender $2 exists. A sender that fails to decode
	// releases the slot but stays connected, and its leader still publishes what precedes the failure.
	holdsSlotSQL = `
		SELECT EXISTS (
			SELECT FROM pg_replication_slots
			WHERE slot_name = $1::text
			  AND (active_pid = $2::bigint OR active_pid IS NULL AND $2::bigint IN (SELECT pid FROM pg_stat_get_wal_senders())))
		       AND $3::bigint = ` + timelineSQL
)

// inLeaderTx runs work in a transaction, or returns [ErrConflict] if the session has lost the slot. A
// leader that was frozen might otherwise schedule a request at a position that its successor has already
// passed, and the events would never be published.
//
// The lock covers a takeover just after the check. The successor updates the same row in
// [Sessions.Resume] before it reads the queue, so it waits for this transaction and sees the
// positions.
func (q Queue) inLeaderTx(ctx context.Context, session Session, work func(Ledger) error) error {
	return q.inTx(ctx, func(tx Ledger) error {
		if err := tx.exec(ctx, "lock the source", lockSourceSQL, q.source); err != nil {
			return err
		}

		var holdsSlot bool
		if err := tx.db.QueryRow(ctx, holdsSlotSQL, session.Slot, session.WalsenderPID, session.Timeline).Scan(&holdsSlot); err != nil {
			return fmt.Errorf("read slot %s: %w", session.Slot, err)
		}

		if !holdsSlot {
			return ErrConflict
		}

		return work(tx)
	})
}

const (
	requestSQL = `SELECT event_ids, positions, dead_letters FROM {schema}.outbox_receipt WHERE source = $1 AND id = $2`

	narrowRequestSQL   = `UPDATE {schema}.outbox_receipt SET event_ids = $3, positions = $4, has_copies = true WHERE source = $1 AND id = $2`
	scheduleRequestSQL = `UPDATE {schema}.outbox_receipt SET last_position = $3 WHERE source = $1 AND id = $2`
	deleteRequestSQL   = `DELETE FROM {schema}.outbox_receipt WHERE source = $1 AND id = $2`
)

// scheduleRequest schedules the events of a request that still have to be published, and returns their
// number. If there are none, it deletes the request.
func (q Queue) scheduleRequest(ctx context.Context, request dueRequest, published alreadyPublished, first decode.Position) (int, error) {
	var (
		ids         []string
		positions   []byte
		deadLetters []int64
	)

	if err := q.db.QueryRow(ctx, q.sql(requestSQL), binaryMode, q.source, request.ID).Scan(&ids, &positions, &deadLetters); err != nil {
		return 0, fmt.Errorf("read request: %w", err)
	}

	events, err := requestedEvents(ids, positions, request.Reason, deadLetters)
	if err != nil {
		return 0, err
	}

	kept := slices.DeleteFunc(events, func(e Event) bool { return published.contains(Reason(e.Republished), e.ID) })
	if len(kept) == 0 {
		return 0, q.exec(ctx, "delete request", deleteRequestSQL, q.source, request.ID)
	}

	// The events of a request have consecutive ordinals, so the published ones have to be removed from it.
	if len(kept) < len(ids) {
		keptIDs, keptPositions := packEvents(kept)

		if err := q.exec(ctx, "narrow request", narrowRequestSQL, q.source, request.ID, keptIDs, keptPositions); err != nil {
			return 0, err
		}
	}

	last := first
	last.Ordinal += uint64(len(kept) - 1)

	return len(kept), q.exec(ctx, "store position", scheduleRequestSQL, q.source, request.ID, appendPosition(nil, last))
}

// unscheduleSQL resets the queued receipts that have positions, or that stem from another cluster.
//   - number and last_position are cleared, as in a new request.
//   - positions is kept if it has the reasons of single events, so that a replay remains a replay.
//   - after_id of a numbered receipt becomes its own ID, so only a later delivery cancels the
//     request.
//   - reason defaults to recover.
const unscheduleSQL = `
	UPDATE {schema}.outbox_receipt
	SET number = NULL, last_position = '', not_before = '0/0', system_id = ` + systemIDSQL + `,
	    positions = CASE WHEN has_copies THEN positions ELSE '' END,
	    after_id = CASE WHEN number IS NULL THEN after_id ELSE id END,
	    reason = coalesce(nullif(reason, ''), 'recover')
	WHERE source = $1 AND state = 'queued' AND (last_position <> '' OR system_id <> ` + systemIDSQL + `)`

// Unschedule discards the positions of all queued events, for use when they do not belong to this server's
// WAL. Each receipt becomes a request, which the leader schedules as soon as possible and in the order
// of writing. No leader may be publishing queued events.
func (q Queue) Unschedule(ctx context.Context) error {
	return q.exec(ctx, "queue events again", unscheduleSQL, q.source)
}
