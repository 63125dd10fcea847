package ledger

import (
	"context"
	"fmt"

	"github.com/dustin/go-humanize/english"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// GapError describes rows that have no receipt and that the slot will not deliver.
func GapError(outbox definition.Outbox, rows int64) error {
	skipped := english.Plural(int(rows), "row", "")
	message := fmt.Sprintf("there is a gap: the slot has skipped %s for which there is no receipt", skipped)

	return fault.NewOperator(fault.CodeGap, message, outbox.Command("recover"), nil)
}

const (
	gapSQL       = `SELECT unnest(event_ids) AS event_id FROM {schema}.outbox_gap WHERE source = $1 ORDER BY id`
	clearGapSQL  = `DELETE FROM {schema}.outbox_gap WHERE source = $1`
	extendGapSQL = `INSERT INTO {schema}.outbox_gap (source, event_ids) SELECT $1, event_ids`
)

// Gap returns the events of the gap that has been reported and waits for an operator.
func (l Ledger) Gap() IDs {
	return l.selectIDs(gapSQL)
}

// SetGap replaces the reported gap, and returns its new size. DB should be a transaction.
func (l Ledger) SetGap(ctx context.Context, ids IDs) (int64, error) {
	if err := l.exec(ctx, "clear the gap", clearGapSQL, l.Source); err != nil {
		return 0, err
	}

	return l.insertChunks(ctx, "record the gap", ids, extendGapSQL, l.Source)
}
