package forwarder

import (
	"slices"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
)

// inference reconstructs the receipts of messages that were removed from the stream before they could be read back.
// It does no I/O.
//
// Say that a leader publishes B and C to a work queue, and crashes before it writes their receipt. A
// consumer then removes B:
//
//	event      A        B        C
//	receipt    yes      no       no
//	message    removed  removed  present
//
// The next leader reads C back. The stream is filled in order, so B was stored too, but its ID is
// unknown until the slot sends it again. Without a receipt, B would be reported as undelivered, and
// the recover command would publish it a second time.
//
// In no other case does an event get a receipt merely because the stream has a later one: the slot
// may have missed the earlier event.
//
// A PostgreSQL failover makes this harder. Say that B was held instead of published, and that the promoted server has
// the commit of B, but not the later row that says that B is held. The slot then sends B again, and nothing in
// PostgreSQL distinguishes it from an event whose message has been removed. The sequences do: if C directly follows
// A, no message has been removed between them. So the result for a skipped event is:
//
//	the event                                                       result
//	is from before a failover, and no sequence shows its message    the inference is incomplete
//	cannot be encoded, or is a refill                               no receipt, unless it has been read back
//	is any other                                                    a receipt
type inference struct {
	// after is the position of the last event before the removed messages: A.
	after decode.Position

	// survivors are the messages that follow a removed one: C. The receipt of C has to wait for that of B,
	// because a leader resumes after the newest receipt.
	survivors []survivor

	// skipped are the events that the reader has supplied since: B and C. They need not include every survivor,
	// because the slot may be past its event, or its row may be deleted.
	skipped []skippedEvent

	// blocked contains the aggregates of the skipped events that would be rejected now.
	blocked map[deadletter.Key]bool
}

// survivor is a message that has been read back during an inference.
type survivor struct {
	checkpoint.Event
	kind messageKind

	// removedBefore is the number of removed messages since the previous message of this outbox.
	removedBefore uint64
}

// skippedEvent is an event that an inference covers, and that is not known to be a dead letter or held.
type skippedEvent struct {
	checkpoint.Event

	isPoison         bool
	isRefill         bool
	predatesFailover bool

	// The remaining fields matter only if predatesFailover is set. wouldBeRejected means that the event would
	// become a dead letter or be held if it were published now.
	aggregate       deadletter.Key
	wouldBeRejected bool
}

func newInference(after decode.Position) *inference {
	return &inference{after: after, blocked: map[deadletter.Key]bool{}}
}

func (i *inference) addSurvivor(s survivor) {
	i.survivors = append(i.survivors, s)
}

// addSkipped takes the skipped events in order. An event that would be rejected holds the later ones of its aggregate.
func (i *inference) addSkipped(event skippedEvent) {
	if event.wouldBeRejected && event.aggregate != noAggregate {
		i.blocked[event.aggregate] = true
	}

	event.wouldBeRejected = event.wouldBeRejected || i.blocked[event.aggregate]
	i.skipped = append(i.skipped, event)
}

// conclude returns the events that get a receipt, in order. isComplete is false if some skipped event may have
// neither a message nor a record.
func (i *inference) conclude() (delivered []checkpoint.Event, isComplete bool) {
	sequences := newSequenceEvidence(i.survivors, i.skipped)
	isComplete = true

	for _, event := range i.skipped {
		switch {
		case event.predatesFailover && !sequences.showStored(event):
			// The event may have been held instead of published, and the failover may have lost that record.
			// A receipt would hide that the event is missing.
			isComplete = false

		case event.isPoison:
			// The event cannot have had a message. If it has no dead letter either, the audit finds its row.

		case event.isRefill:
			// An earlier leader may have found the row deleted, and published only its neighbors. After a
			// failover, the slot may send the event again while the record of that loss is gone.

		default:
			delivered = append(delivered, event.Event)
		}
	}

	for _, s := range i.survivors {
		if s.kind == messageDelivered {
			delivered = append(delivered, s.Event)
		}
	}

	// An event that has been both read back and skipped is listed twice.
	slices.SortStableFunc(delivered, func(a, b checkpoint.Event) int { return a.Position.Compare(b.Position) })
	delivered = slices.CompactFunc(delivered, func(a, b checkpoint.Event) bool { return a.Position == b.Position })

	return delivered, isComplete
}

// sequenceEvidence compares the number of skipped events before each survivor with that of the removed messages.
type sequenceEvidence struct {
	// survivors is in the order of positions.
	survivors []survivor

	// eventsBefore counts the skipped events without a message, by the index of the next survivor. Its last
	// element counts those after the last survivor.
	eventsBefore []uint64
}

func newSequenceEvidence(survivors []survivor, skipped []skippedEvent) sequenceEvidence {
	byPosition := func(a, b survivor) int { return a.Position.Compare(b.Position) }

	e := sequenceEvidence{
		survivors:    slices.SortedStableFunc(slices.Values(survivors), byPosition),
		eventsBefore: make([]uint64, len(survivors)+1),
	}

	for _, event := range skipped {
		if next, isSurvivor := e.nextSurvivor(event.Position); !isSurvivor {
			e.eventsBefore[next]++
		}
	}

	return e
}

// showStored reports whether the sequences show that a skipped event had a message. Either that message has
// survived, or there are as many events between the two nearest survivors as removed sequences.
func (e sequenceEvidence) showStored(event skippedEvent) bool {
	next, isSurvivor := e.nextSurvivor(event.Position)
	if isSurvivor {
		return true
	}

	countsAgree := next < len(e.survivors) && e.eventsBefore[next] == e.survivors[next].removedBefore

	// The counts can agree by chance, as when the slot has passed the event of a removed message. So they are
	// not enough for an event that would be rejected or held now.
	return countsAgree && !event.wouldBeRejected
}

// nextSurvivor returns the index of the first survivor at or after a position, and whether it is at that position.
func (e sequenceEvidence) nextSurvivor(position decode.Position) (index int, isSurvivor bool) {
	return slices.BinarySearchFunc(e.survivors, position, func(s survivor, target decode.Position) int {
		return s.Position.Compare(target)
	})
}
