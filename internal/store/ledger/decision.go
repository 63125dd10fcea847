package ledger

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
)

// Decisions records the outbox rows that are not going to be published, for now or forever:
//   - Skipped rows are left out on purpose, as when they predate the outbox. They are listed in
//     outbox_receipt, like delivered rows, so that no later check reports them.
//   - The gap is the set of rows that the replication slot has passed without their being delivered.
//     It is listed in outbox_gap until an operator has the rows published or gives them up.
//
// Rows that are to be published go to the [republish.Queue] instead.
type Decisions struct{ store }

const skipSQL = `INSERT INTO {schema}.outbox_receipt (source, kind, state, event_ids) SELECT $1, 'skip', 'skipped', event_ids`

// Skip records that events are not to be published.
func (d Decisions) Skip(ctx context.Context, ids eventid.Query) error {
	_, err := d.db.InsertChunks(ctx, "record skipped events", ids, skipSQL, d.source)

	return err
}

const acceptSQL = `
	INSERT INTO {schema}.outbox_receipt (source, kind, state, accepted_at, accepted_by, event_ids)
	SELECT $1, 'acceptance', 'skipped', now(), session_user, event_ids`

// Accept records that an operator has given events up. It is like [Decisions.Skip], but also stores
// the role and the time.
func (d Decisions) Accept(ctx context.Context, ids eventid.Query) error {
	_, err := d.db.InsertChunks(ctx, "record accepted events", ids, acceptSQL, d.source)

	return err
}

// GapReason explains [CauseGap].
const GapReason = "the slot has skipped these rows, and will not deliver them"

// reportedGapSQL returns the size of the gap, its first $2 events, and the ID of its last row, which is new
// whenever the gap changes. It returns no row if there is no gap.
const reportedGapSQL = `
	SELECT sum(events), ARRAY(` + gapSQL + ` LIMIT $2::bigint), max(id)
	FROM {schema}.outbox_gap
	WHERE source = $1
	HAVING count(*) > 0`

// reportedGap returns the gap as one item with up to maxIDs event IDs, or nil if there is no gap.
func (d Decisions) reportedGap(ctx context.Context, maxIDs int) (Damage, error) {
	var lastID int64

	item := DamageItem{Kind: Missing, Cause: CauseGap, Reason: GapReason}

	err := d.scanFirst(ctx, reportedGapSQL, []any{d.source, maxIDs}, &item.Events, &item.EventIDs, &lastID)
	if err != nil || item.Events == 0 {
		return nil, err
	}

	item.ID = damageID(CauseGap, lastID, item.Events, item.EventIDs[0])

	return Damage{item}, nil
}

const (
	clearGapSQL  = `DELETE FROM {schema}.outbox_gap WHERE source = $1`
	extendGapSQL = `INSERT INTO {schema}.outbox_gap (source, event_ids) SELECT $1, event_ids`
)

// SetGap replaces the gap. It takes two statements, so the ledger should be on a transaction.
func (d Decisions) SetGap(ctx context.Context, ids eventid.Query) error {
	if err := d.db.Exec(ctx, "clear the list of missing events", clearGapSQL, d.source); err != nil {
		return err
	}

	_, err := d.db.InsertChunks(ctx, "record the missing events", ids, extendGapSQL, d.source)

	return err
}
