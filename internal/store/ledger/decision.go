package ledger

import (
	"context"
	"fmt"

	"github.com/dustin/go-humanize/english"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Decisions records what becomes of rows that are not going to be published, for now or forever. Rows that
// are to be published go to the [OwedQueue] instead.
//
// The gap is the rows that the slot has missed and that no receipt names. Once an audit has reported
// it, it is listed in outbox_gap until an operator has it published or gives it up.
type Decisions struct{ store }

const skipSQL = `INSERT INTO {schema}.outbox_receipt (source, state, event_ids) SELECT $1, 'skipped', event_ids`

// Skip records that events are not to be published.
func (d Decisions) Skip(ctx context.Context, ids IDs) error {
	_, err := d.insertChunks(ctx, "record skipped events", ids, skipSQL, d.source)

	return err
}

const acceptSQL = `
	INSERT INTO {schema}.outbox_receipt (source, state, accepted_at, accepted_by, event_ids)
	SELECT $1, 'skipped', now(), session_user, event_ids`

// Accept is like [Decisions.Skip], but also records the role and the time.
func (d Decisions) Accept(ctx context.Context, ids IDs) error {
	_, err := d.insertChunks(ctx, "record accepted events", ids, acceptSQL, d.source)

	return err
}

// GapError describes rows that have no receipt and that the slot will not deliver.
func GapError(outbox definition.Outbox, rows int64) error {
	missed := english.Plural(int(rows), "row", "")
	message := fmt.Sprintf("there is a gap: the slot has missed %s for which there is no receipt", missed)

	return fault.NewOperator(fault.CodeGap, message, outbox.Command("recover"), nil)
}

const (
	clearGapSQL  = `DELETE FROM {schema}.outbox_gap WHERE source = $1`
	extendGapSQL = `INSERT INTO {schema}.outbox_gap (source, event_ids) SELECT $1, event_ids`
)

// SetGap replaces the reported gap. DB should be a transaction.
func (d Decisions) SetGap(ctx context.Context, ids IDs) error {
	if err := d.exec(ctx, "clear the gap", clearGapSQL, d.source); err != nil {
		return err
	}

	_, err := d.insertChunks(ctx, "record the gap", ids, extendGapSQL, d.source)

	return err
}
