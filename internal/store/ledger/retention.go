package ledger

import (
	"fmt"
	"math"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// An event is excused if it counts as present although the stream has no message for it: it was skipped, or
// the stream's retention may have removed the message. [Continuity.firstRetained] draws that line.
//
// The [Continuity] must be more recent than the search for the messages. Otherwise a message that retention
// removes in between would be neither found nor excused.

// firstRetained returns the first sequence whose message retention cannot have removed.
func (c Continuity) firstRetained() uint64 {
	// The consumers of a work queue, for example, remove messages anywhere, so no absence means anything.
	if !c.Stream.RemovesOnlyOldest() {
		return math.MaxInt64
	}

	return c.Stream.FirstSequence
}

// excusedEvents returns how many events of a receipt are excused. They are its first ones.
func (c Continuity) excusedEvents(r record) int {
	all := len(r.EventIDs)
	firstRetained := c.firstRetained()

	switch {
	case r.State == Skipped:
		return all

	// A message that a rollback has taken was not removed by retention.
	case !c.confirms(r):
		return 0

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
	SELECT unnest(CASE WHEN state = 'skipped' OR last_seq < %[1]d THEN event_ids
	                   WHEN first_seq < %[1]d THEN event_ids[:least(%[1]d - first_seq, events)] END) AS event_id
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND (state = 'skipped' OR state = 'stored' AND number <= %[2]d)`

// Excused returns the events that are present even if the stream has no message for them.
func (e EventSets) Excused(c Continuity) IDs {
	return e.selectIDs(fmt.Sprintf(excusedSQL, c.firstRetained(), c.Valid.Number))
}

// purgedSQL returns the stored events up to number %[3]d with sequences from %[1]d to before %[2]d, unless their
// receipt has ended before time %[4]s.
const purgedSQL = `
	SELECT unnest(event_ids[greatest(%[1]d - first_seq + 1, 1):least(%[2]d - first_seq, events)]) AS event_id
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND state = 'stored' AND number <= %[3]d
	  AND last_seq >= %[1]d AND first_seq < %[2]d AND last_message_at > %[4]s`

// Purged returns the excused events whose messages the present limits of the stream would have kept.
func (e EventSets) Purged(c Continuity) IDs {
	// A receipt has only the time of its last message, which follows the first by about a second.
	const receiptSpan = 2 * time.Second

	status := c.Stream
	evicts := status.Discard == "old"

	// The sizes of the removed messages are unknown, so a stream that is half full may have had to remove any.
	isFull := status.MaxBytes > 0 && int64(status.Bytes) >= status.MaxBytes/2
	if !status.RemovesOnlyOldest() || evicts && isFull {
		return None
	}

	var firstKept int64
	if evicts && status.MaxMsgs > 0 {
		firstKept = max(0, int64(status.LastSequence)-status.MaxMsgs+1)
	}

	var expiredAt time.Time
	if status.MaxAge > 0 {
		expiredAt = status.ServerTime.Add(receiptSpan - status.MaxAge)
	}

	cutoff := pg.QuoteLiteral(expiredAt.UTC().Format(time.RFC3339Nano))

	return e.selectIDs(fmt.Sprintf(purgedSQL, firstKept, status.FirstSequence, c.Valid.Number, cutoff))
}
