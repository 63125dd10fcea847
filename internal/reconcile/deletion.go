package reconcile

import (
	"context"
	"log/slog"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// detectAndRecordDeletions finds out whether something other than the prune command deletes outbox
// rows, and records that in the ledger. It matters when a slot is lost: undelivered events are then
// recovered from the table, which is impossible for deleted rows, so the operator has to be warned.
//
// The evidence is a recently delivered event whose row is gone. The result is inconclusive if an open
// transaction may still be hiding that row. A caller that cannot leave the question to the next audit
// uses recentlyDelivered and recordDeletions directly.
func (b baseline) detectAndRecordDeletions(ctx context.Context) (isConclusive bool, err error) {
	delivered, err := b.recentlyDelivered(ctx)
	if err != nil {
		return false, err
	}

	absent, err := ledger.Absent(ctx, b.findRows, delivered)
	if err != nil || len(absent) == 0 {
		return true, err
	}

	// A commit that waits for a synchronous standby is published, but its rows are invisible until it has ended.
	// A table that has been replaced has no such commit left, and cannot be checked later; see [SwitchTable].
	if !b.hasFormerTable() {
		hasEnded, err := b.waitForCurrentWriters(ctx, writerTimeout)
		if err != nil || !hasEnded {
			return false, err
		}
	}

	return true, b.recordDeletions(ctx, absent)
}

// recentlyDelivered returns a sample of recently delivered rows to look for, or none if deletions are
// already certain.
func (b baseline) recentlyDelivered(ctx context.Context) ([]ledger.DeliveredRow, error) {
	// After a change of the event ID's type, no receipt may match a row.
	if b.state.AreDeletionsCertain || !b.hasSameRowIdentity() {
		return nil, nil
	}

	return b.ledger.Deletions.RecentlyDelivered(ctx)
}

// recordDeletions stores the fact that others delete rows, if some of these are absent. The transactions that
// have inserted them must have ended.
func (b baseline) recordDeletions(ctx context.Context, delivered []ledger.DeliveredRow) error {
	deleted, err := ledger.Absent(ctx, b.findRows, delivered)
	if err != nil || len(deleted) == 0 {
		return err
	}

	return b.ledger.Deletions.Record(ctx, deleted)
}

// recordDeletionsWithoutSlot is recordDeletions for an outbox whose slot is lost.
//
// If the table has been replaced too, the rows that the former one received last may be gone for good. The new
// table may have issued the same IDs again by now, so a row with such an ID does not show that they were copied.
func (b baseline) recordDeletionsWithoutSlot(ctx context.Context, delivered []ledger.DeliveredRow) error {
	if b.hasFormerTable() && len(delivered) > 0 {
		return b.ledger.Deletions.Record(ctx, delivered)
	}

	return b.recordDeletions(ctx, delivered)
}

// dismissErasures must follow the search for deleted rows, wherever an incident depends on its result. The stream may be nil.
func (b baseline) dismissErasures(ctx context.Context, stream ledger.Stream) error {
	if stream == nil {
		return nil
	}

	return b.ledger.Deletions.DismissErased(ctx, stream)
}

// LogUnnamedLoss logs that events may be lost whose IDs are unknown, because neither a slot nor a row
// is left to name them.
func LogUnnamedLoss(log *slog.Logger, hint string) {
	log.Error("events may be lost", "code", fault.CodeIncident,
		"reason", "the slot was interrupted, and rows are deleted by something other than prune", "hint", hint)
}
