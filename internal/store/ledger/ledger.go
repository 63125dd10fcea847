package ledger

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// ErrConflict reports that the ledger has changed since the caller read it, or that the caller is no
// longer the leader.
var ErrConflict error = &fault.Error{
	Class: fault.Transient,
	Code:  fault.CodeReceiptConflict,
	What:  "the receipts of this source were changed concurrently",
}

// Ledger is the records of one source, in parts that each have one job. The parts use the same [DB], and
// are safe for concurrent use if it is.
type Ledger struct {
	store

	// These write receipts.
	Log       Log
	Owed      OwedQueue
	Decisions Decisions
	Incidents IncidentLog

	// These ask the receipts about events.
	Events  EventSets
	Search  Search
	Pruning Pruning

	// These keep the source's row in outbox_source, which names no event.
	Source    Source
	Sessions  Sessions
	Deletions Deletions
	Reports   Reports
}

// New returns the ledger of an outbox.
func New(db DB, outbox definition.Outbox) Ledger {
	return store{db: db, schema: outbox.StateSchema, source: outbox.Source}.ledger()
}

// ledger also lets one part reach the others.
func (s store) ledger() Ledger {
	return Ledger{
		store:     s,
		Log:       Log{s},
		Owed:      OwedQueue{s},
		Decisions: Decisions{s},
		Incidents: IncidentLog{s},
		Events:    EventSets{s},
		Search:    Search{s},
		Pruning:   Pruning{s},
		Source:    Source{s},
		Sessions:  Sessions{s},
		Deletions: Deletions{s},
		Reports:   Reports{s},
	}
}

// Summary is what the status needs to know about a source.
type Summary struct {
	// Leader is zero if no leader has reported yet, and Failover is nil if there has been none.
	Leader   LeaderReport
	Failover *Failover

	// IsInterrupted means that an [Interruption] is stored.
	IsInterrupted bool

	// GapEvents is as in [SourceState], and Publication is as in its fingerprint.
	GapEvents   int64
	Publication string

	Debt        Debt
	HasIncident bool

	// DeadLetters counts the open ones.
	DeadLetters int64

	// NewestNumber is that of the leader's newest receipt.
	NewestNumber int64
}

const summarySQL = `
	SELECT coalesce(leader, '{}'), failover, (interruption > 0) IS TRUE, coalesce(publication, ''),
	       (SELECT coalesce(sum(events), 0) FROM {schema}.outbox_gap WHERE source = $1),
	       debt.requested, debt.restored,
	       EXISTS (SELECT FROM {schema}.outbox_receipt
	               WHERE source = $1 AND state IN ('lost', 'orphaned') AND accepted_at IS NULL),
	       (` + deadletter.CountSQL + `),
	       (SELECT coalesce(max(number), 0) FROM {schema}.outbox_receipt WHERE source = $1)
	FROM (` + debtSQL + `) debt (requested, restored)
	LEFT JOIN {schema}.outbox_source s ON source = $1`

// Summary takes one statement, which is cheap enough to be polled.
func (l Ledger) Summary(ctx context.Context) (Summary, error) {
	var s Summary

	err := l.db.QueryRow(ctx, l.sql(summarySQL), l.source, 0, 0).Scan(&s.Leader, &s.Failover, &s.IsInterrupted, &s.Publication,
		&s.GapEvents, &s.Debt.Requested, &s.Debt.Restored, &s.HasIncident, &s.DeadLetters, &s.NewestNumber)
	if err != nil {
		return Summary{}, fmt.Errorf("read receipts: %w", err)
	}

	return s, nil
}

const eraseSQL = `
	WITH receipts AS (
		DELETE FROM {schema}.outbox_receipt WHERE source = $1
	), gap AS (
		DELETE FROM {schema}.outbox_gap WHERE source = $1
	)
	DELETE FROM {schema}.outbox_source WHERE source = $1`

// Erase deletes everything that the ledger knows about the source.
func (l Ledger) Erase(ctx context.Context) error {
	return l.exec(ctx, "delete the receipts of source "+l.source, eraseSQL, l.source)
}
