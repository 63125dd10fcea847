package ledger

import (
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// This file defines the three answers to "is this row delivered?":
//
//	settled         no command has to look after it any more: the audit, wait and recover ask this
//	present         the stream has its message, or is not expected to: verify asks this
//	safe to delete  it is present, and the row will not be needed again: prune asks this
//
// The first is [EventSets.Settled]. The second is completed in excused.go, and the third in prove.go.

// EventSets builds the queries for those answers. Apart from [EventSets.Among], it runs none of them.
type EventSets struct{ store }

// Settled returns the settled events: those that are stored, owed or skipped, and the open dead
// letters. Only receipts after an ID count; see [Head.ID].
//
// Lost and orphaned events are not settled. If a failover destroys row 7 after it was published, the new
// primary may issue ID 7 again, and that row has yet to be delivered.
func (e EventSets) Settled(afterID int64) IDs {
	return Union(e.named(`id > %d AND state NOT IN ('lost', 'orphaned')`, afterID), e.DeadLetters())
}

// Stored returns the events that a stream has acknowledged, whether or not it still has them.
func (e EventSets) Stored() IDs {
	return e.named(`state = 'stored'`)
}

// Skipped returns the events that a backfill has left out, or that an operator has given up.
func (e EventSets) Skipped() IDs {
	return e.named(`state = 'skipped' AND reason <> 'aged-out'`)
}

// Accepted returns the events of the gaps and holes that an operator has given up.
func (e EventSets) Accepted() IDs {
	return e.named(`state = 'skipped' AND accepted_at IS NOT NULL AND number IS NULL`)
}

// DeadLetters returns the events that have an open dead letter.
func (e EventSets) DeadLetters() IDs {
	return e.selectIDs(deadletter.OpenEventIDsSQL)
}

// Requested returns the events that a command has asked the leader to publish, in that order.
func (e EventSets) Requested() IDs {
	return e.named(`state = 'owed' AND number IS NULL`) + " ORDER BY id"
}

// Owed returns the events that the leader has yet to publish from the table. That includes those of a
// rollback that it has not noticed yet.
func (e EventSets) Owed(c Continuity) IDs {
	if c.Outcome != RolledBack {
		return e.named(`state = 'owed'`)
	}

	return e.named(`state = 'owed' OR state = 'stored' AND number > %d`, c.Valid.Number)
}

const gapSQL = `SELECT unnest(event_ids) AS event_id FROM {schema}.outbox_gap WHERE source = $1 ORDER BY id`

// Gap returns the events of the gap that has been reported and waits for an operator.
func (e EventSets) Gap() IDs {
	return e.selectIDs(gapSQL)
}

// Needed returns the events whose rows must stay whatever their receipts say.
func (e EventSets) Needed() IDs {
	return Union(e.Owed(Continuity{}), Union(e.Gap(), e.DeadLetters()))
}
