package reconcile

import (
	"context"
	"log/slog"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// lookForDeletions stores the fact that others delete rows, if recently delivered ones are gone. It returns false
// if that cannot be told yet.
func (b baseline) lookForDeletions(ctx context.Context) (isConclusive bool, err error) {
	if b.hasFormerTable() {
		return true, b.recordEarlierDeletions(ctx)
	}

	absent, err := b.findAbsentRows(ctx)
	if err != nil || len(absent) == 0 {
		return true, err
	}

	// A commit that waits for a synchronous standby is published, but its rows are invisible until it has ended.
	hasEnded, err := b.waitForCurrentWriters(ctx, writerPatience)
	if err != nil || !hasEnded {
		return false, err
	}

	deleted, err := ledger.Absent(ctx, b.findRows, absent)
	if err != nil || len(deleted) == 0 {
		return true, err
	}

	return true, b.ledger.Deletions.Record(ctx, deleted)
}

// recordEarlierDeletions is [baseline.lookForDeletions] for receipts that cannot name a row of an open transaction:
// those of a former table, a former slot or an older copy of the database. It is always conclusive. That matters
// because its callers are about to erase this evidence, and cannot leave the question to the next audit.
func (b baseline) recordEarlierDeletions(ctx context.Context) error {
	deleted, err := b.findAbsentRows(ctx)
	if err != nil || len(deleted) == 0 {
		return err
	}

	return b.ledger.Deletions.Record(ctx, deleted)
}

// findAbsentRows returns recently delivered rows that the table does not have. It returns none if deletions are
// already known.
func (b baseline) findAbsentRows(ctx context.Context) ([]ledger.DeliveredRow, error) {
	// After a change of the event ID's type, no receipt may match a row.
	if b.state.OthersDeleteRows || !b.hasSameRowIdentity() {
		return nil, nil
	}

	delivered, err := b.ledger.Deletions.RecentlyDelivered(ctx)
	if err != nil {
		return nil, err
	}

	return ledger.Absent(ctx, b.findRows, delivered)
}

// LogUnnamedLoss logs that an incident without IDs has been opened.
func LogUnnamedLoss(log *slog.Logger, hint string) {
	log.Error("events may be lost", "code", fault.CodeIncident,
		"reason", "the slot was interrupted, and rows are deleted by something other than prune", "hint", hint)
}
