package ledger

import (
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// This file defines the three answers to "is this row delivered?":
//
//	settled         no command has to look after it any more: the audit, wait and recover ask this
//	present         the stream has its message, or is not expected to: verify asks this
//	safe to delete  it is present, and the row will not be needed again: prune asks this

// Settled returns the settled events: those that are stored, owed or skipped, and the open dead
// letters. Only receipts after an ID count; see [Head.ID]. Lost and orphaned events are not settled,
// because another row may have their ID.
func (l Ledger) Settled(afterID int64) IDs {
	return Union(l.named(`id > %d AND state NOT IN ('lost', 'orphaned')`, afterID), l.DeadLetters())
}

// Stored returns the events that a stream has acknowledged, whether or not it still has them.
func (l Ledger) Stored() IDs {
	return l.named(`state = 'stored'`)
}

// Skipped returns the events that a backfill has left out, or that an operator has given up.
func (l Ledger) Skipped() IDs {
	return l.named(`state = 'skipped'`)
}

// DeadLetters returns the events that have an open dead letter.
func (l Ledger) DeadLetters() IDs {
	return l.selectIDs(deadletter.OpenEventIDsSQL)
}

// excused returns the events of a receipt that are present without a message: they were skipped, or
// the stream's retention may have removed them. The comparison must be more recent than the search
// for the messages, because retention continues in the meantime.
func (c Comparison) excused(r record) []string {
	firstRetained := c.Stream.FirstSequence

	switch {
	case r.State == Skipped:
		return r.EventIDs
	case !c.confirms(r):
		return nil
	case !c.Stream.RemovesOnlyOldest(), r.LastSeq < firstRetained:
		return r.EventIDs
	case r.FirstSeq < firstRetained:
		// The nth event has sequence FirstSeq + n - 1, or a higher one in a shared stream.
		return r.EventIDs[:min(firstRetained-r.FirstSeq, uint64(len(r.EventIDs)))]
	default:
		return nil
	}
}

// confirms reports whether a receipt is stored, and the stream has not been rolled back over it.
func (c Comparison) confirms(r record) bool {
	return r.State == Stored && r.Number <= c.Valid.Number
}

// excusedSQL is [Comparison.excused] for all receipts.
const excusedSQL = `
	SELECT unnest(CASE WHEN state = 'skipped' OR NOT %[1]t OR last_seq < %[2]d THEN event_ids
	                   WHEN first_seq < %[2]d THEN event_ids[:least(%[2]d - first_seq, events)] END) AS event_id
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND (state = 'skipped' OR state = 'stored' AND number <= %[3]d)`

// Excused returns the events that are present even if the stream has no message for them.
func (l Ledger) Excused(c Comparison) IDs {
	return l.selectIDs(fmt.Sprintf(excusedSQL, c.Stream.RemovesOnlyOldest(), c.Stream.FirstSequence, c.Valid.Number))
}

// Requested returns the events that a command has asked the leader to publish, in that order.
func (l Ledger) Requested() IDs {
	return l.named(`state = 'owed' AND number IS NULL`) + " ORDER BY id"
}

// Owed returns the events that the leader has yet to publish from the table. That includes those of a
// rollback that it has not noticed yet.
func (l Ledger) Owed(c Comparison) IDs {
	if c.Outcome != RolledBack {
		return l.named(`state = 'owed'`)
	}

	return l.named(`state = 'owed' OR state = 'stored' AND number > %d`, c.Valid.Number)
}
