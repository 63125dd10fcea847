package leaderreport

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Store stores and reads the reports of one outbox. It is safe for concurrent use if its connection is.
type Store struct {
	db statedb.DB
}

// New returns the Store of an outbox.
func New(conn statedb.Conn, outbox definition.Outbox) Store {
	return Store{db: statedb.New(conn, outbox)}
}

// Summary is the state of an outbox as PostgreSQL records it: what the leader has last reported, and
// how much work waits for the leader or for an operator. The status is built from it.
type Summary struct {
	// Leader is zero if no leader has reported yet, and Failover is nil if there has been none.
	Leader   Report
	Failover *Failover

	// IsInterrupted means that the slot may have missed rows, and the table has yet to be searched for them.
	IsInterrupted bool

	// GapEvents counts the rows that the slot has missed, and that wait for an operator.
	GapEvents int64

	// Publication is the version of the publication that the last leader has seen.
	Publication string

	// Queued counts the events that are queued for publishing from the table.
	Queued republish.Len

	// HasIncident means that there are lost or orphaned events which no operator has accepted.
	HasIncident bool

	deadletter.Counts

	// NewestNumber is the number of the leader's newest [ledger.Receipt].
	NewestNumber int64
}

// summarySQL starts from two aggregates, which always return a row, so that an unknown outbox gets
// zero values.
const summarySQL = `
	SELECT coalesce(leader, '{}'), failover, coalesce(interruption, 0), coalesce(publication, ''),
	       (SELECT coalesce(sum(events), 0) FROM {schema}.outbox_gap WHERE source = $1),
	       queue.requested, queue.refills,
	       EXISTS (SELECT FROM {schema}.outbox_receipt
	               WHERE source = $1 AND state IN ('lost', 'orphaned') AND accepted_at IS NULL),
	       open.dead_letters, open.held_events,
	       (SELECT coalesce(max(number), 0) FROM {schema}.outbox_receipt WHERE source = $1)
	FROM (` + republish.LenSQL + `) queue
	CROSS JOIN (` + deadletter.CountSQL + `) open (dead_letters, held_events)
	LEFT JOIN {schema}.outbox_source s ON source = $1`

// Summary reads the summary in one statement, which is cheap enough to be polled.
func (s Store) Summary(ctx context.Context) (Summary, error) {
	var (
		summary      Summary
		interruption ledger.Interruption
	)

	err := s.db.QueryRow(ctx, summarySQL, s.db.Source).Scan(&summary.Leader, &summary.Failover, &interruption, &summary.Publication,
		&summary.GapEvents, &summary.Queued.Requested, &summary.Queued.Refills, &summary.HasIncident,
		&summary.DeadLetters, &summary.HeldEvents, &summary.NewestNumber)
	if err != nil {
		return Summary{}, fmt.Errorf("read receipts: %w", err)
	}

	summary.IsInterrupted = interruption != ledger.Uninterrupted

	return summary, nil
}
