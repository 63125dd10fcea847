package ledger

import (
	"context"
	"fmt"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// Queue lists the events that the leader has to publish from the outbox table, because the replication
// slot will not send them. Its entries are receipts in the state [Queued]. A replay of event 7, for
// example, takes three steps:
//
//  1. The command calls [Queue.Enqueue], which writes a request: an entry that lists event 7.
//  2. The leader calls [Queue.Schedule], which gives the request a position between two commits.
//  3. On reaching that position, the leader reads row 7 and publishes it as if the slot had sent it.
//     The receipt for that delivery replaces the entry.
//
// Events whose messages the stream has lost keep their original positions, and begin at step 3.
type Queue struct{ store }

// Reason is why an event is requested. It determines the Outbox-Republished header of the message.
type Reason string

// Each reason is named after the operation that requests the event.
const (
	ReasonBackfill Reason = wire.ReasonBackfill
	ReasonRecover  Reason = wire.ReasonRecover
	ReasonRepair   Reason = "repair"
	ReasonReplay   Reason = "replay"
	ReasonRetry    Reason = "retry"

	// ReasonRelease marks a request from [Queue.RequestRelease]. Its events are published as retries.
	ReasonRelease Reason = "release"
)

// Request specifies when and why the leader publishes events.
type Request struct {
	Reason Reason

	// NotBefore makes the events follow every commit before this LSN. Zero means as soon as possible,
	// ahead of any backlog.
	NotBefore pglogrepl.LSN

	// AfterID is [Head.ID] from before the events were chosen. Those that later receipts show to have
	// been published in the meantime are not published again.
	AfterID int64

	// IsAfterCursor means that the audit has not reached these rows yet; see [AuditCursor].
	IsAfterCursor bool
}

const (
	// enqueueSQL is completed by insertChunks, which supplies event_ids.
	enqueueSQL = `
		INSERT INTO {schema}.outbox_receipt (source, state, system_id, reason, not_before, after_id, event_ids)
		SELECT $1, 'queued', ` + systemIDSQL + `, $2, $3::text::pg_lsn, $4, event_ids`

	forgetCursorSQL = `UPDATE {schema}.outbox_source SET audit_cursor = NULL WHERE source = $1 AND audit_cursor IS NOT NULL`
)

// Enqueue queues events in the given order, and returns their number. The ledger should be on a
// transaction that is about to end.
//
// Unless the request is a replay or IsAfterCursor is set, Enqueue also makes the next audit check the
// whole table, so that the audit finds the rows again if they are never delivered.
func (q Queue) Enqueue(ctx context.Context, request Request, ids IDs) (int64, error) {
	count, err := q.insertChunks(ctx, "queue events", ids, enqueueSQL, q.source, request.Reason, request.NotBefore.String(), request.AfterID)
	if err != nil || count == 0 {
		return count, err
	}

	if request.Reason == ReasonReplay || request.IsAfterCursor {
		return count, nil
	}

	return count, q.exec(ctx, "restart the search for missing events", forgetCursorSQL, q.source)
}

// postponeCopiesSQL affects only requests that have no position yet.
const postponeCopiesSQL = `
	UPDATE {schema}.outbox_receipt
	SET not_before = pg_current_wal_lsn()
	WHERE source = $1 AND state = 'queued' AND last_position = '' AND reason NOT IN ('recover', 'backfill')
	  AND not_before < pg_current_wal_lsn()`

// postponeCopies makes the requests for additional messages, such as replays, wait for the current
// end of the WAL. A new leader calls it, because its predecessor may still be sending. A replay that
// is due at LSN 200 could otherwise be dropped:
//
//	leader A  sends the event at LSN 300, and freezes before the message is out
//	leader B  takes over at LSN 150, and schedules the replay at 199
//	leader A  resumes, and its message is stored
//	leader B  finds that message, and concludes that everything up to 300 is published
//
// No audit would notice, because the replayed row has the receipt of its first delivery. A recovery
// or backfill is not postponed, because its rows should precede newer ones. If such rows are dropped
// in this way, they have no receipt at all, and the audit finds them again.
func (q Queue) postponeCopies(ctx context.Context) error {
	return q.exec(ctx, "postpone requests", postponeCopiesSQL, q.source)
}

// QueueLen is the number of events in the queue, by kind.
type QueueLen struct {
	// Requested events were chosen by a command.
	Requested int64

	// Refills were acknowledged, but the stream has lost them.
	Refills int64
}

// queueLenSQL counts the events of requests, which have no number, and then those to be restored. The
// latter include the stored receipts after number $2 and up to $3, whose rollback no leader has
// recorded yet.
const queueLenSQL = `
	SELECT coalesce(sum(events) FILTER (WHERE number IS NULL), 0),
	       coalesce(sum(events) FILTER (WHERE number IS NOT NULL), 0)
	       + (SELECT coalesce(sum(events), 0)
	          FROM {schema}.outbox_receipt
	          WHERE source = $1 AND state = 'stored' AND number > $2 AND number <= $3)
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND state = 'queued'`

// Events returns the total.
func (d QueueLen) Events() int64 {
	return d.Requested + d.Refills
}

// Len counts the queued events, including those that c shows the stream to have lost.
func (q Queue) Len(ctx context.Context, c Continuity) (QueueLen, error) {
	var queued QueueLen

	err := q.db.QueryRow(ctx, q.sql(queueLenSQL), q.source, c.LastIntact.Number, c.Newest.Number).Scan(&queued.Requested, &queued.Refills)
	if err != nil {
		return QueueLen{}, fmt.Errorf("count queued events: %w", err)
	}

	return queued, nil
}
