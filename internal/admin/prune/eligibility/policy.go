package eligibility

import (
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// Action is what to do with a [Row].
type Action uint8

const (
	// Keep means that the row is still needed, or may be the only copy of its event.
	Keep Action = iota

	// Wait means that the row's receipt is not old enough yet.
	Wait

	// Delete means that the row may be deleted.
	Delete
)

// String returns the name of the action.
func (a Action) String() string {
	return [...]string{Keep: "keep", Wait: "wait", Delete: "delete"}[a]
}

// evidence is all that is known about a row whose own time, if it has one, is older than the retention period.
type evidence struct {
	hasTime bool

	// isNeeded means that the event is queued, is a part of the gap, or has an open dead letter.
	isNeeded bool

	// receipts has more than one element if the event was replayed, for example.
	receipts []receipt
}

// receipt is what one receipt says about a row.
type receipt struct {
	// isOld means that the receipt has outlived the retention period.
	isOld bool

	// isSkipped means that the event is never to be published. Otherwise it was delivered.
	isSkipped bool

	// isConfirmed means that the stream agrees with the delivery; see [confirms].
	isConfirmed bool
}

// decide returns what to do with a row. One receipt is enough to release the row, so a message that was deleted and
// then replayed keeps it only until the receipt of the replay is old.
func decide(row evidence) Action {
	if row.isNeeded {
		return Keep
	}

	action := Keep

	for _, r := range row.receipts {
		switch {
		case r.isOld && (r.isConfirmed || r.isSkipped):
			return Delete

		// A backfill may skip rows that are years old. Their own time shows that, whereas the receipt is new.
		case r.isSkipped && row.hasTime:
			return Delete

		case !r.isOld:
			action = Wait
		}
	}

	return action
}

// confirms reports whether the stream agrees with the record of a delivery: it has the message, or has removed it
// in the normal course of retention. sequences are those of the stream's messages with the event's ID.
//
// A message that is missing from the middle of the stream leaves the row as the only copy of the event. Its receipt
// is confirmed only once all older messages are gone too.
func confirms(history continuity.History, record ledger.EventRecord, sequences []uint64) bool {
	// A message outside the receipt's range may belong to another row with the same ID.
	hasMessage := slices.ContainsFunc(sequences, func(sequence uint64) bool {
		return record.FirstSequence <= sequence && sequence <= record.LastSequence
	})

	return history.Confirms(record) && (hasMessage || history.MayBeAbsent(record))
}
