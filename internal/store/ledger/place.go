package ledger

import (
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// The stream must stay ordered by position, because its newest message tells the next leader where to resume.
// A requested event therefore needs a position of its own. WAL records are aligned, so the leader uses an odd
// LSN, at which no transaction commits:
//
//	LSN 96, ordinal 0    an event from the slot
//	LSN 103, ordinal 0   the first requested event
//	LSN 103, ordinal 1   the second one
//	LSN 104, ordinal 0   the next event from the slot
//
// The positions are stored before anything is published at them. If the leader crashes after the first
// requested event, its successor finds the mark at LSN 103, ordinal 0, and publishes only the second.

// dueRequestsSQL lists the requests of source $1 that may be placed at LSN $2.
const dueRequestsSQL = `
	SELECT id, reason, after_id
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND state = 'owed' AND last_position = '' AND not_before <= $2::text::pg_lsn
	ORDER BY id`

type dueRequest struct {
	ID      int64
	Reason  Reason
	AfterID int64
}

// Place gives the requests that are due consecutive positions from first on, and returns the last one,
// or the zero position if nothing was placed. It returns [ErrConflict] if the session has lost the slot.
//
// first must lie between commits, after everything that has been published or placed. Every event that
// has been published must have its receipt: Place drops the [servedEvents].
func (q OwedQueue) Place(ctx context.Context, session SlotHold, first decode.Position) (last decode.Position, err error) {
	// A request that has to follow every commit before LSN 104 is due at 103 already.
	nextCommitLSN := first.CommitLSN + 1

	requests, err := collect[dueRequest](ctx, q.store, dueRequestsSQL, q.source, nextCommitLSN.String())
	if err != nil || len(requests) == 0 {
		return last, err
	}

	// A release waits until the other requests have been published. Some of their events may be held, or may be
	// those of an earlier release, whose dead letters are still open.
	others := slices.DeleteFunc(slices.Clone(requests), func(r dueRequest) bool { return r.Reason == ReasonRelease })
	if len(others) > 0 {
		return q.placeRequests(ctx, session, others, first)
	}

	err = q.inTx(ctx, func(tx Ledger) (err error) {
		if err := tx.Owed.fence(ctx, session); err != nil {
			return err
		}

		last, err = tx.Owed.placeRelease(ctx, requests, first)

		return err
	})
	if err != nil {
		return decode.Position{}, fmt.Errorf("release held events: %w", err)
	}

	return last, nil
}

// placeRequests uses one transaction for each request.
func (q OwedQueue) placeRequests(ctx context.Context, session SlotHold, requests []dueRequest, first decode.Position) (last decode.Position, err error) {
	served, err := q.readServed(ctx, session, requests)
	if err != nil {
		return last, err
	}

	next := first

	for _, request := range requests {
		var events int

		err := q.inTx(ctx, func(tx Ledger) (err error) {
			if err := tx.Owed.fence(ctx, session); err != nil {
				return err
			}

			events, err = tx.Owed.placeRequest(ctx, request, served, next)

			return err
		})
		if err != nil {
			return decode.Position{}, fmt.Errorf("place owed events: %w", err)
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

	// A slot that is free counts as held while the session's WAL sender exists. One that fails to decode
	// releases the slot but stays connected, and its leader still publishes what precedes the failure.
	holdsSlotSQL = `
		SELECT EXISTS (
			SELECT FROM pg_replication_slots
			WHERE slot_name = $1::text
			  AND (active_pid = $2::bigint OR active_pid IS NULL AND $2::bigint IN (SELECT pid FROM pg_stat_get_wal_senders())))
		       AND $3::bigint = ` + timelineSQL
)

// fence fails unless the session holds the slot. A leader that was frozen might otherwise place a request
// at a position that its successor has already passed, where its events would not be published.
//
// The lock covers a takeover just after the check. The successor updates the same row in [SlotHolds.Resume]
// before it reads the owed receipts, so it waits for this transaction and sees the placement.
func (q OwedQueue) fence(ctx context.Context, session SlotHold) error {
	if err := q.exec(ctx, "lock the source", lockSourceSQL, q.source); err != nil {
		return err
	}

	var holdsSlot bool
	if err := q.db.QueryRow(ctx, holdsSlotSQL, session.Slot, session.WalsenderPID, session.Timeline).Scan(&holdsSlot); err != nil {
		return fmt.Errorf("read slot %s: %w", session.Slot, err)
	}

	if !holdsSlot {
		return ErrConflict
	}

	return nil
}

const (
	requestSQL = `SELECT event_ids, positions, dead_letters FROM {schema}.outbox_receipt WHERE source = $1 AND id = $2`

	narrowRequestSQL = `UPDATE {schema}.outbox_receipt SET event_ids = $3, positions = $4, has_copies = true WHERE source = $1 AND id = $2`
	placeRequestSQL  = `UPDATE {schema}.outbox_receipt SET last_position = $3 WHERE source = $1 AND id = $2`
	deleteRequestSQL = `DELETE FROM {schema}.outbox_receipt WHERE source = $1 AND id = $2`
)

// placeRequest places those events of a request that have not been served, and returns their number.
func (q OwedQueue) placeRequest(ctx context.Context, request dueRequest, served servedEvents, first decode.Position) (int, error) {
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

	kept := slices.DeleteFunc(events, func(e Event) bool { return served.contains(Reason(e.Republished), e.ID) })
	if len(kept) == 0 {
		return 0, q.exec(ctx, "delete request", deleteRequestSQL, q.source, request.ID)
	}

	// The events of a request have consecutive ordinals, so the served ones have to be removed from it.
	if len(kept) < len(ids) {
		keptIDs, keptPositions := packEvents(kept)

		if err := q.exec(ctx, "narrow request", narrowRequestSQL, q.source, request.ID, keptIDs, keptPositions); err != nil {
			return 0, err
		}
	}

	last := first
	last.Ordinal += uint64(len(kept) - 1)

	return len(kept), q.exec(ctx, "store position", placeRequestSQL, q.source, request.ID, appendPosition(nil, last))
}

// A request can become pointless before it is placed. Its event is then served, in one of two ways.
//
// A recovery or backfill is served by any message. Recover may choose a row whose message a crashed leader
// has published without writing the receipt. The next leader reads that message back and writes it.
//
// A copy, such as a replay, is served only by a copy for the same reason from an earlier timeline. The leader
// has placed and published it, and a failover has then lost the placement, but not the request. A copy from
// the current timeline belongs to another request: the operator has asked twice, and gets two.

// servedEvents are the served events, by the reason of the requests that they make pointless.
type servedEvents map[Reason]*IDSet

func (s servedEvents) add(reason Reason, id string) {
	if s[reason] == nil {
		s[reason] = new(IDSet)
	}

	s[reason].Add(id)
}

func (s servedEvents) contains(reason Reason, id string) bool {
	if reason == ReasonBackfill {
		reason = ReasonRecover
	}

	return s[reason] != nil && s[reason].Contains(id)
}

// storedAfterSQL returns the next stored receipts of source $1 after ID $2, up to about 10,000 events.
// Unless $3 is true, it returns only those with copies.
const storedAfterSQL = `
	WITH next AS (
		SELECT id, event_ids, positions,
		       sum(events) OVER (ORDER BY id ROWS UNBOUNDED PRECEDING) - events AS preceding_events
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND id > $2 AND state = 'stored' AND ($3::boolean OR has_copies)
		ORDER BY id
		LIMIT 1000
	)
	SELECT id, event_ids, positions
	FROM next
	WHERE preceding_events < 10000
	ORDER BY id`

// readServed reads the receipts that have been stored since the oldest of the requests chose its events.
func (q OwedQueue) readServed(ctx context.Context, session SlotHold, requests []dueRequest) (servedEvents, error) {
	type row struct {
		ID        int64
		EventIDs  []string
		Positions []byte
	}

	afterID := int64(math.MaxInt64)
	hasRecovery := false

	for _, request := range requests {
		afterID = min(afterID, request.AfterID)
		hasRecovery = hasRecovery || !wire.IsRequestedCopy(string(request.Reason))
	}

	served := servedEvents{}

	for {
		page, err := collect[row](ctx, q.store, storedAfterSQL, q.source, afterID, hasRecovery)
		if err != nil || len(page) == 0 {
			return served, err
		}

		for _, r := range page {
			events, err := unpackEvents(r.EventIDs, r.Positions)
			if err != nil {
				return nil, err
			}

			for _, event := range events {
				served.add(ReasonRecover, event.ID)

				if wire.IsRequestedCopy(event.Republished) && event.Position.Timeline < session.Timeline {
					served.add(Reason(event.Republished), event.ID)
				}
			}

			afterID = r.ID
		}
	}
}
