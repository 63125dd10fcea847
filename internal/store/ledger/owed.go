package ledger

import (
	"context"
	"fmt"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// OwedQueue has the events that the leader is to publish from the table.
//
// An event is published again in three steps, and only the leader reads its row:
//
//  1. A command writes a request: an owed receipt that names the event, but has no position.
//  2. The leader places the request between two commits, and stores that position.
//  3. The leader publishes the event there, as if the slot had sent it. The receipt for that replaces
//     the owed one.
//
// The receipts that a rollback turns into owed ones keep their positions, and begin at step 3.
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

	// ReasonRelease is that of a request without events; see release.go. They are published as retries.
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

	// IsAfterCursor means that the audit has yet to check the rows.
	IsAfterCursor bool
}

const (
	oweSQL = `
		INSERT INTO {schema}.outbox_receipt (source, state, system_id, reason, not_before, after_id, event_ids)
		SELECT $1, 'owed', ` + systemIDSQL + `, $2, $3::text::pg_lsn, $4, event_ids`

	forgetCursorSQL = `UPDATE {schema}.outbox_source SET audit_cursor = NULL WHERE source = $1 AND audit_cursor IS NOT NULL`
)

// Owe has the leader publish the rows of events in the given order, and returns their number. DB should
// be a transaction that is about to end.
func (q OwedQueue) Owe(ctx context.Context, request Request, ids IDs) (int64, error) {
	count, err := q.insertChunks(ctx, "record owed events", ids, oweSQL, q.source, request.Reason, request.NotBefore.String(), request.AfterID)
	if err != nil || count == 0 {
		return count, err
	}

	return count, q.auditAgain(ctx, request)
}

// auditAgain clears the audit's cursor, so that the next audit checks the whole table. It then finds
// the requested rows again if they never get a receipt, as in the scenario of
// [OwedQueue.postponeCopies]. That is pointless for a replay, and for rows that follow the cursor
// anyway.
func (q OwedQueue) auditAgain(ctx context.Context, request Request) error {
	if request.Reason == ReasonReplay || request.IsAfterCursor {
		return nil
	}

	return q.exec(ctx, "reset the audit", forgetCursorSQL, q.source)
}

// postponeCopiesSQL selects the requests for copies that are not placed yet: their last_position is
// empty.
const postponeCopiesSQL = `
	UPDATE {schema}.outbox_receipt
	SET not_before = pg_current_wal_lsn()
	WHERE source = $1 AND state = 'owed' AND last_position = '' AND reason NOT IN ('recover', 'backfill')
	  AND not_before < pg_current_wal_lsn()`

// postponeCopies makes the requests for copies wait for the current end of the WAL. A new leader
// calls it, because its predecessor may still be sending. Otherwise, with a replay that is due at LSN
// 200:
//
//	leader A  sends the event at LSN 300, and freezes before the message is out
//	leader B  takes over at LSN 150, and places the replay at 199
//	leader A  resumes, and its message is stored
//	leader B  finds that message, raises the mark to 300, and takes 199 for already stored
//
// Nothing would notice, because the replayed row has the receipt of its first delivery. A recovery or
// backfill is not postponed, because its rows should precede newer ones. If the same happens to them,
// they are left without a receipt, and the audit finds them again.
func (q OwedQueue) postponeCopies(ctx context.Context) error {
	return q.exec(ctx, "postpone requests", postponeCopiesSQL, q.source)
}

// Debt counts the events that the leader has yet to publish from the table.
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
		return Debt{}, fmt.Errorf("count owed events: %w", err)
	}

	return debt, nil
}
