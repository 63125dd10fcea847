package ledger

import (
	"context"
	"math"
	"slices"
	"strings"
	"time"
)

// Origin says when the row of an event was written.
type Origin struct {
	EventID string

	// XID is the transaction that last wrote the row. After an UPDATE or the restore of a dump, it is
	// newer than the event.
	XID uint64

	// OccurredAt is zero if the row has no time.
	OccurredAt time.Time
}

// FindNear is like [Search.Find], but its cost does not depend on the size of the ledger. It looks for the first
// delivery of each event only in the newest receipts, and in those that were written soon after the row.
// The result is complete for the events for which [EventRecords.HasFirstDelivery] then holds.
func (s Search) FindNear(ctx context.Context, found EventRecords, origins []Origin) error {
	if len(origins) == 0 {
		return nil
	}

	near := &nearSearch{Search: s, found: found, isSearched: map[int64]bool{}}
	for _, origin := range origins {
		near.eventIDs = append(near.eventIDs, origin.EventID)
	}

	if err := near.searchWindow(ctx, windowBeforeSQL, math.MaxInt64); err != nil {
		return err
	}

	for _, origin := range origins {
		if err := near.searchAfter(ctx, origin.EventID, writerSQL+` < $2`, origin.XID); err != nil {
			return err
		}

		if origin.OccurredAt.IsZero() {
			continue
		}

		if err := near.searchAfter(ctx, origin.EventID, `stored_at < $2`, origin.OccurredAt); err != nil {
			return err
		}
	}

	return near.searchLaterRecords(ctx)
}

// nearSearch is one call of [Search.FindNear].
type nearSearch struct {
	Search
	found    EventRecords
	eventIDs []string

	// isSearched has the receipts at which a window has begun.
	isSearched map[int64]bool
}

// bisectSQL returns the ID of the first receipt for which {is_earlier} is false. Receipts are written in the
// order of their IDs, so a binary search of the primary key finds a time or a transaction without another index.
const bisectSQL = `
	WITH RECURSIVE bounds (low, high) AS (
		SELECT min(id), max(id) + 1 FROM {schema}.outbox_receipt WHERE source = $1
		UNION ALL
		SELECT CASE WHEN is_earlier THEN middle + 1 ELSE low END, CASE WHEN is_earlier THEN high ELSE middle END
		FROM bounds,
		LATERAL (SELECT (low + high) / 2 AS middle) halves,
		LATERAL (SELECT {is_earlier} AS is_earlier
		         FROM {schema}.outbox_receipt
		         WHERE source = $1 AND id >= middle
		         ORDER BY id
		         LIMIT 1) receipt
		WHERE low < high
	)
	SELECT coalesce(max(low), 0) FROM bounds`

// searchAfter searches the receipts that follow those for which isEarlier holds, unless the first
// delivery of the event has been found already. The argument of isEarlier is $2.
func (n *nearSearch) searchAfter(ctx context.Context, eventID, isEarlier string, arg any) error {
	if n.found.HasFirstDelivery(eventID) {
		return nil
	}

	var firstID int64

	err := n.scanFirst(ctx, strings.Replace(bisectSQL, "{is_earlier}", isEarlier, 1), []any{n.source, arg}, &firstID)
	if err != nil || n.isSearched[firstID] {
		return err
	}

	n.isSearched[firstID] = true

	return n.searchWindow(ctx, windowAfterSQL, firstID)
}

// These statements return the lowest and the highest ID of the receipts that follow or precede receipt $2. The
// window ends after $3 receipts, or once its receipts name $4 events.
const (
	windowAfterSQL = `
		SELECT coalesce(min(id), 0), coalesce(max(id), 0)
		FROM (SELECT id, sum(events) OVER (ORDER BY id) - events AS passed
		      FROM (SELECT id, events FROM {schema}.outbox_receipt WHERE source = $1 AND id >= $2 ORDER BY id LIMIT $3) receipts) totals
		WHERE passed < $4`

	windowBeforeSQL = `
		SELECT coalesce(min(id), 0), coalesce(max(id), 0)
		FROM (SELECT id, sum(events) OVER (ORDER BY id DESC) - events AS passed
		      FROM (SELECT id, events FROM {schema}.outbox_receipt WHERE source = $1 AND id <= $2 ORDER BY id DESC LIMIT $3) receipts) totals
		WHERE passed < $4`

	windowReceipts = 5_000
	windowEvents   = 50_000
)

// searchWindow searches one window of receipts for all events.
func (n *nearSearch) searchWindow(ctx context.Context, windowSQL string, fromID int64) error {
	var firstID, lastID int64
	if err := n.scanFirst(ctx, windowSQL, []any{n.source, fromID, windowReceipts, windowEvents}, &firstID, &lastID); err != nil {
		return err
	}

	return n.find(ctx, n.found, n.eventIDs, `id BETWEEN $3 AND $4`, firstID, lastID)
}

// searchLaterRecords finds what has happened to the events after their first delivery, such as a replay. Such
// receipts have an index of their own. A queued event counts whenever it was requested.
func (n *nearSearch) searchLaterRecords(ctx context.Context) error {
	afterID := int64(math.MaxInt64)

	for _, records := range n.found {
		if i := slices.IndexFunc(records, EventRecord.isFromSlot); i >= 0 {
			afterID = min(afterID, records[i].receiptID)
		}
	}

	return n.find(ctx, n.found, n.eventIDs, `(id > $3 AND `+nonRoutine+` OR state = 'queued')`, afterID)
}
