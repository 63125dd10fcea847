package ledger

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// Summary is the state of an outbox as PostgreSQL records it: what the leader has last reported, and
// how much work waits for the leader or for an operator. The status is built from it.
type Summary struct {
	// Leader is zero if no leader has reported yet, and Failover is nil if there has been none.
	Leader   LeaderReport
	Failover *Failover

	// IsInterrupted means that the slot may have missed rows, and the table has yet to be searched for them.
	IsInterrupted bool

	// GapEvents counts the rows that the slot has missed, and that wait for an operator.
	GapEvents int64

	// Publication is the version of the publication that the last leader has seen.
	Publication string

	// Queued counts the events that are queued for publishing from the table.
	Queued QueueLen

	// HasIncident means that there are lost or orphaned events which no operator has accepted.
	HasIncident bool

	deadletter.Counts

	// NewestNumber is the number of the leader's newest [Receipt].
	NewestNumber int64
}

// summarySQL starts from two aggregates, which always return a row, so that an unknown outbox gets
// zero values. $2 and $3 are the range of receipts that queueLenSQL counts as lost by the stream. The
// range is empty here, because the stream is not consulted.
const summarySQL = `
	SELECT coalesce(leader, '{}'), failover, (interruption > 0) IS TRUE, coalesce(publication, ''),
	       (SELECT coalesce(sum(events), 0) FROM {schema}.outbox_gap WHERE source = $1),
	       queued.requested, queued.restored,
	       EXISTS (SELECT FROM {schema}.outbox_receipt
	               WHERE source = $1 AND state IN ('lost', 'orphaned') AND accepted_at IS NULL),
	       open.dead_letters, open.held_events,
	       (SELECT coalesce(max(number), 0) FROM {schema}.outbox_receipt WHERE source = $1)
	FROM (` + queueLenSQL + `) queued (requested, restored)
	CROSS JOIN (` + deadletter.CountSQL + `) open (dead_letters, held_events)
	LEFT JOIN {schema}.outbox_source s ON source = $1`

// Summary reads the summary in one statement, which is cheap enough to be polled.
func (l Ledger) Summary(ctx context.Context) (Summary, error) {
	var s Summary

	err := l.db.QueryRow(ctx, l.sql(summarySQL), l.source, 0, 0).Scan(&s.Leader, &s.Failover, &s.IsInterrupted, &s.Publication,
		&s.GapEvents, &s.Queued.Requested, &s.Queued.Refills, &s.HasIncident, &s.DeadLetters, &s.HeldEvents, &s.NewestNumber)
	if err != nil {
		return Summary{}, fmt.Errorf("read receipts: %w", err)
	}

	return s, nil
}
