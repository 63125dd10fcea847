package ledger

import (
	"context"
	"fmt"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// OwedQueue is the durable queue of owed events: those that the leader has to publish from the outbox
// table, because the replication slot will not send them. Its entries are receipts (rows of
// outbox_receipt) in the state [Owed]. A replay of event 7, for example, takes three steps:
//
//  1. The command calls [OwedQueue.Owe], which writes a request: an entry that lists event 7.
//  2. The leader calls [OwedQueue.Place], which gives the request a position between two commits.
//  3. On reaching that position, the leader reads row 7 and publishes it as if the slot had sent it.
//     The receipt for that delivery replaces the entry.
//
// Events whose messages the stream has lost keep their original positions, and begin at step 3.
type OwedQueue struct{ store }

// Reason is why an event is requested. It determines the Outbox-Republished header of the message.
type Reason string

// Each reason is named after the operation that requests the event.
const (
	ReasonBackfill Reason = wire.ReasonBackfill
	ReasonRecover  Reason = wire.ReasonRecover
	ReasonRepair   Reason = "repair"
	ReasonReplay   Reason = "replay"
	ReasonRetry    Reason = "retry"

	// ReasonRelease marks a request from [OwedQueue.RequestRelease]. Its events are published as retries.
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

	// IsAfterCursor means that the audit, which searches the table for undelivered rows, has not
	// reached these rows yet; see [AuditCursor].
	IsAfterCursor bool
}

const (
	// oweSQL is completed by insertChunks, which supplies event_ids.
	oweSQL = `
		INSERT INTO {schema}.outbox_receipt (source, state, system_id, reason, not_before, after_id, event_ids)
		SELECT $1, 'owed', ` + systemIDSQL + `, $2, $3::text::pg_lsn, $4, event_ids`

	forgetCursorSQL = `UPDATE {schema}.outbox_source SET audit_cursor = NULL WHERE source = $1 AND audit_cursor IS NOT NULL`
)

// Owe queues events in the given order, and returns their number. The ledger should be on a
// transaction that is about to end.
//
// Unless the request is a replay or IsAfterCursor is set, Owe also makes the next audit check the
// whole table, so that the audit finds the rows again if they are never delivered.
func (q OwedQueue) Owe(ctx context.Context, request Request, ids IDs) (int64, error) {
	count, err := q.insertChunks(ctx, "queue events", ids, oweSQL, q.source, request.Reason, request.NotBefore.String(), request.AfterID)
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
	WHERE source = $1 AND state = 'owed' AND last_position = '' AND reason NOT IN ('recover', 'backfill')
	  AND not_before < pg_current_wal_lsn()`

// postponeCopies makes the requests for additional messages, such as replays, wait for the current
// end of the WAL. A new leader calls it, because its predecessor may still be sending. A replay that
// is due at LSN 200 could otherwise be dropped:
//
//	leader A  sends the event at LSN 300, and freezes before the message is out
//	leader B  takes over at LSN 150, and places the replay at 199
//	leader A  resumes, and its message is stored
//	leader B  finds that message, and concludes that everything up to 300 is published
//
// No audit would notice, because the replayed row has the receipt of its first delivery. A recovery
// or backfill is not postponed, because its rows should precede newer ones. If such rows are dropped
// in this way, they have no receipt at all, and the audit finds them again.
func (q OwedQueue) postponeCopies(ctx context.Context) error {
	return q.exec(ctx, "postpone requests", postponeCopiesSQL, q.source)
}

// Debt is the number of events in the queue, by origin.
type Debt struct {
	// Requested events were chosen by a command.
	Requested int64

	// Restored events were acknowledged, but the stream has lost them.
	Restored int64
}

// debtSQL counts the events of requests, which have no number, and then those to be restored. The
// latter include the stored receipts after number $2 and up to $3, whose rollback no leader has
// recorded yet.
const debtSQL = `
	SELECT coalesce(sum(events) FILTER (WHERE number IS NULL), 0),
	       coalesce(sum(events) FILTER (WHERE number IS NOT NULL), 0)
	       + (SELECT coalesce(sum(events), 0)
	          FROM {schema}.outbox_receipt
	          WHERE source = $1 AND state = 'stored' AND number > $2 AND number <= $3)
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND state = 'owed'`

// Events returns the total.
func (d Debt) Events() int64 {
	return d.Requested + d.Restored
}

// Debt counts the owed events, including those that c shows the stream to have lost.
func (q OwedQueue) Debt(ctx context.Context, c Continuity) (Debt, error) {
	var debt Debt

	err := q.db.QueryRow(ctx, q.sql(debtSQL), q.source, c.Valid.Number, c.Newest.Number).Scan(&debt.Requested, &debt.Restored)
	if err != nil {
		return Debt{}, fmt.Errorf("count queued events: %w", err)
	}

	return debt, nil
}
