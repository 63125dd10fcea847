package ledger

import (
	"fmt"
)

// An event is excused if it counts as present although the stream has no message for it: it was skipped, or
// the stream's retention may have removed the message. The rule exists in Go, for single receipts, and in SQL.
//
// The [Continuity] must be more recent than the search for the messages. Otherwise a message that retention
// removes in between would be neither found nor excused.

// excusedEvents returns how many events of a receipt are excused. They are its first ones.
func (c Continuity) excusedEvents(r record) int {
	all := len(r.EventIDs)
	firstRetained := c.Stream.FirstSequence

	switch {
	case r.State == Skipped:
		return all

	// A message that a rollback has taken was not removed by retention.
	case !c.confirms(r):
		return 0

	// The consumers of a work queue, for example, remove messages anywhere, so no absence means anything.
	case !c.Stream.RemovesOnlyOldest():
		return all

	case r.LastSeq < firstRetained:
		return all

	// The stream begins within the receipt. If that has sequences 10 to 19 and the stream begins at 13, three
	// events have aged out. In a shared stream it may be fewer, because other messages lie in between, and the
	// receipt does not say where.
	case r.FirstSeq < firstRetained:
		return int(min(firstRetained-r.FirstSeq, uint64(all)))

	default:
		return 0
	}
}

// confirms reports whether a receipt is stored, and the stream has not been rolled back over it.
func (c Continuity) confirms(r record) bool {
	return r.State == Stored && r.Number <= c.Valid.Number
}

// excusedSQL is [Continuity.excusedEvents] for all receipts.
const excusedSQL = `
	SELECT unnest(CASE WHEN state = 'skipped' OR NOT %[1]t OR last_seq < %[2]d THEN event_ids
	                   WHEN first_seq < %[2]d THEN event_ids[:least(%[2]d - first_seq, events)] END) AS event_id
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND (state = 'skipped' OR state = 'stored' AND number <= %[3]d)`

// Excused returns the events that are present even if the stream has no message for them.
func (e EventSets) Excused(c Continuity) IDs {
	return e.selectIDs(fmt.Sprintf(excusedSQL, c.Stream.RemovesOnlyOldest(), c.Stream.FirstSequence, c.Valid.Number))
}
