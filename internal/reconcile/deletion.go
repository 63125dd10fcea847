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
	// After a change of the event ID's type, no receipt may match a row.
	if b.state.OthersDeleteRows || !b.hasSameRowIdentity() {
		return true, nil
	}

	delivered, err := b.ledger.Deletions.RecentlyDelivered(ctx)
	if err != nil {
		return false, err
	}

	absent, err := ledger.Absent(ctx, b.findRows, delivered)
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

// LogUnnamedLoss logs that an incident without IDs has been opened.
func LogUnnamedLoss(log *slog.Logger, hint string) {
	log.Error("events may be lost", "code", fault.CodeIncident,
		"reason", "the slot was interrupted, and rows are deleted by something other than prune", "hint", hint)
}
