package ledger

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Ledger is the record in PostgreSQL of what has become of the events of one outbox. Most of it
// consists of receipts: rows that list some event IDs together with a [State], such as "stored by the
// stream" or "skipped".
//
// The operations are grouped by job, as in l.Log.Append. All groups use the same [DB], and are safe
// for concurrent use if the DB is.
type Ledger struct {
	store

	// These write receipts.
	Log       Log
	Queue     Queue
	Decisions Decisions
	Incidents IncidentLog

	// These ask the receipts about events.
	Events  EventSets
	Search  Search
	Cleanup Cleanup
	Holes   Holes

	// These keep the source's row in outbox_source, which names no event.
	Source    Source
	Sessions  Sessions
	Deletions Deletions
	Reports   Reports
}

// ErrConflict reports that the ledger has changed since the caller read it, or that the caller is no
// longer the leader.
var ErrConflict error = &fault.Error{
	Class: fault.Transient,
	Code:  fault.CodeReceiptConflict,
	What:  "the receipts of this source were changed concurrently",
}

// New returns the ledger of an outbox.
func New(db DB, outbox definition.Outbox) Ledger {
	return store{db: db, schema: outbox.StateSchema, source: outbox.Source}.ledger()
}

// ledger returns all groups of operations on the same connection, so that one group can call another.
func (s store) ledger() Ledger {
	return Ledger{
		store:     s,
		Log:       Log{s},
		Queue:     Queue{s},
		Decisions: Decisions{s},
		Incidents: IncidentLog{s},
		Events:    EventSets{s},
		Search:    Search{s},
		Cleanup:   Cleanup{s},
		Holes:     Holes{s},
		Source:    Source{s},
		Sessions:  Sessions{s},
		Deletions: Deletions{s},
		Reports:   Reports{s},
	}
}

const eraseSQL = `
	WITH receipts AS (
		DELETE FROM {schema}.outbox_receipt WHERE source = $1
	), gap AS (
		DELETE FROM {schema}.outbox_gap WHERE source = $1
	)
	DELETE FROM {schema}.outbox_source WHERE source = $1`

// Erase deletes everything that the ledger knows about the outbox.
func (l Ledger) Erase(ctx context.Context) error {
	return l.exec(ctx, "delete the receipts of source "+l.source, eraseSQL, l.source)
}
