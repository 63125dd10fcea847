package ledger

import (
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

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
// has been published must have its receipt: Place drops those that need not be published after all.
func (l Ledger) Place(ctx context.Context, session Session, first decode.Position) (last decode.Position, err error) {
	requests, err := collect[dueRequest](ctx, l, dueRequestsSQL, l.Source, (first.CommitLSN + 1).String())
	if err != nil || len(requests) == 0 {
		return last, err
	}

	served, err := l.readServed(ctx, session, requests)
	if err != nil {
		return last, err
	}

	next := first

	for _, request := range requests {
		var events int

		err := l.inTx(ctx, func(tx Ledger) (err error) {
			if err := tx.fence(ctx, session); err != nil {
				return err
			}

			events, err = tx.placeRequest(ctx, request, served, next)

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

	// A WAL sender that fails to decode releases the slot but stays connected, while its leader handles the
	// events that precede the failure.
	holdsSlotSQL = `
		SELECT EXISTS (
			SELECT FROM pg_replication_slots
			WHERE slot_name = $1::text
			  AND (active_pid = $2::bigint OR active_pid IS NULL AND $2::bigint IN (SELECT pid FROM pg_stat_get_wal_senders())))
		       AND $3::bigint = ` + timelineSQL
)

// fence fails unless the session holds the slot. The next leader calls [Ledger.Resume] before it reads
// the owed receipts, and that waits for the transaction.
func (l Ledger) fence(ctx context.Context, session Session) error {
	if err := l.exec(ctx, "lock the source", lockSourceSQL, l.Source); err != nil {
		return err
	}

	var holdsSlot bool
	if err := l.DB.QueryRow(ctx, holdsSlotSQL, session.Slot, session.WalsenderPID, session.Timeline).Scan(&holdsSlot); err != nil {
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
func (l Ledger) placeRequest(ctx context.Context, request dueRequest, served servedEvents, first decode.Position) (int, error) {
	var (
		ids         []string
		positions   []byte
		deadLetters []int64
	)

	if err := l.DB.QueryRow(ctx, l.sql(requestSQL), binaryMode, l.Source, request.ID).Scan(&ids, &positions, &deadLetters); err != nil {
		return 0, fmt.Errorf("read request: %w", err)
	}

	events, err := requestedEvents(ids, positions, request.Reason, deadLetters)
	if err != nil {
		return 0, err
	}

	kept := slices.DeleteFunc(events, func(e Event) bool { return served.contains(Reason(e.Republished), e.ID) })
	if len(kept) == 0 {
		return 0, l.exec(ctx, "delete request", deleteRequestSQL, l.Source, request.ID)
	}

	if len(kept) < len(ids) {
		keptIDs, keptPositions := packEvents(kept)

		if err := l.exec(ctx, "narrow request", narrowRequestSQL, l.Source, request.ID, keptIDs, keptPositions); err != nil {
			return 0, err
		}
	}

	last := first
	last.Ordinal += uint64(len(kept) - 1)

	return len(kept), l.exec(ctx, "store position", placeRequestSQL, l.Source, request.ID, appendPosition(nil, last))
}

// servedEvents are the events for which a request has become pointless, by its reason.
//
// A recovery or backfill is pointless once the event has any message. A copy is pointless if an earlier
// leader has published it, and a failover has then lost the placement but not the request.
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

func (l Ledger) readServed(ctx context.Context, session Session, requests []dueRequest) (servedEvents, error) {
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
		page, err := collect[row](ctx, l, storedAfterSQL, l.Source, afterID, hasRecovery)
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
