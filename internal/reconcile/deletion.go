package reconcile

import (
	"context"
	"log/slog"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// lookForDeletions stores the fact that others delete rows, if recently delivered ones are gone. It returns false
// if that cannot be told yet, because a producer's transaction is still open.
//
// The question is then left to the next audit. A caller that is about to erase the evidence cannot do that, so it
// uses recentlyDelivered and recordDeletions itself.
func (b baseline) lookForDeletions(ctx context.Context) (isConclusive bool, err error) {
	delivered, err := b.recentlyDelivered(ctx)
	if err != nil {
		return false, err
	}

	absent, err := ledger.Absent(ctx, b.findRows, delivered)
	if err != nil || len(absent) == 0 {
		return true, err
	}

	// A commit that waits for a synchronous standby is published, but its rows are invisible until it has ended.
	// No such commit is left in a former table, whose receipts are about to forget its rows.
	if !b.hasFormerTable() {
		hasEnded, err := b.waitForCurrentWriters(ctx, writerPatience)
		if err != nil || !hasEnded {
			return false, err
		}
	}

	return true, b.recordDeletions(ctx, absent)
}

// recentlyDelivered returns the rows whose absence would be new evidence of deletions.
func (b baseline) recentlyDelivered(ctx context.Context) ([]ledger.DeliveredRow, error) {
	// After a change of the event ID's type, no receipt may match a row.
	if b.state.OthersDeleteRows || !b.hasSameRowIdentity() {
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

// LogUnnamedLoss logs that an incident without IDs has been opened.
func LogUnnamedLoss(log *slog.Logger, hint string) {
	log.Error("events may be lost", "code", fault.CodeIncident,
		"reason", "the slot was interrupted, and rows are deleted by something other than prune", "hint", hint)
}
