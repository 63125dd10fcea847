package ledger

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// Summary is what the status needs to know about a source.
type Summary struct {
	// Leader is zero if no leader has reported yet, and Failover is nil if there has been none.
	Leader   LeaderReport
	Failover *Failover

	// IsInterrupted means that an [Interruption] is stored.
	IsInterrupted bool

	// GapEvents and Publication are as in [SourceState].
	GapEvents   int64
	Publication string

	Debt        Debt
	HasIncident bool

	deadletter.Counts

	// NewestNumber is that of the leader's newest receipt.
	NewestNumber int64
}

// summarySQL starts from the debt, which always has a row, so that an unknown source gets zero
// values. $2 and $3 belong to debtSQL, and are zero because the stream is not consulted.
const summarySQL = `
	SELECT coalesce(leader, '{}'), failover, (interruption > 0) IS TRUE, coalesce(publication, ''),
	       (SELECT coalesce(sum(events), 0) FROM {schema}.outbox_gap WHERE source = $1),
	       debt.requested, debt.restored,
	       EXISTS (SELECT FROM {schema}.outbox_receipt
	               WHERE source = $1 AND state IN ('lost', 'orphaned') AND accepted_at IS NULL),
	       open.dead_letters, open.held_events,
	       (SELECT coalesce(max(number), 0) FROM {schema}.outbox_receipt WHERE source = $1)
	FROM (` + debtSQL + `) debt (requested, restored)
	CROSS JOIN (` + deadletter.CountSQL + `) open (dead_letters, held_events)
	LEFT JOIN {schema}.outbox_source s ON source = $1`

// Summary takes one statement, which is cheap enough to be polled.
func (l Ledger) Summary(ctx context.Context) (Summary, error) {
	var s Summary

	err := l.db.QueryRow(ctx, l.sql(summarySQL), l.source, 0, 0).Scan(&s.Leader, &s.Failover, &s.IsInterrupted, &s.Publication,
		&s.GapEvents, &s.Debt.Requested, &s.Debt.Restored, &s.HasIncident, &s.DeadLetters, &s.HeldEvents, &s.NewestNumber)
	if err != nil {
		return Summary{}, fmt.Errorf("read receipts: %w", err)
	}

	return s, nil
}
