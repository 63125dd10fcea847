package forwarder

import (
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// inference reconstructs receipts for messages that are no longer in the stream. A receipt is the
// record in PostgreSQL that the stream has stored an event. After a crash, the next leader normally
// writes the missing receipts by reading the newest messages back, but some may have been removed.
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
type inference struct {
	// isActive is true from the discovery of the missing messages until the publisher has reached C. An
	// inactive inference is empty, and covers no event.
	isActive bool

	// after is the position of the last event before the missing messages: A.
	after decode.Position

	// events are those that the reader has supplied since: B and C.
	events []ledger.Event

	// readBack contains the events whose messages follow the missing ones: C. The receipt of C has to
	// wait for that of B, because a leader resumes after the newest receipt. The events are kept here
	// because the reader need not supply them again: the slot may be past them, or their rows deleted.
	readBack []ledger.Event
}

// add collects an event that the publisher has passed, if it must have had a message.
func (i *inference) add(e *entry) {
	if i.covers(e) && e.mustHaveHadMessage() {
		i.events = append(i.events, e.receiptEvent())
	}
}

// covers reports whether an event may have had one of the missing messages.
func (i *inference) covers(e *entry) bool {
	return i.isActive && e.event.Position.Compare(i.after) > 0
}

// withoutMessage removes the entries whose messages have been read back, and are waiting for their receipt.
func (i *inference) withoutMessage(entries []*entry) []*entry {
	hasMessage := make(map[string]bool, len(i.readBack))
	for _, event := range i.readBack {
		hasMessage[ledger.NormalizeID(event.ID)] = true
	}

	return slices.DeleteFunc(entries, func(e *entry) bool { return hasMessage[ledger.NormalizeID(e.id)] })
}

// mustHaveHadMessage reports whether a leader that has published a later event has published this one.
func (e *entry) mustHaveHadMessage() bool {
	// A restored event is one whose message the stream has lost. An earlier leader may have found its
	// row deleted, and republished only its neighbors. After a failover, the slot may send the event
	// again while the record of that loss is gone, so later messages prove nothing about it.
	if e.restored {
		return false
	}

	return e.poison == nil && !e.isOmitted()
}

// take removes the events that have been collected so far, and returns each once, in order.
func (i *inference) take() []ledger.Event {
	events := slices.Concat(i.events, i.readBack)
	i.events = nil
	i.readBack = nil

	slices.SortStableFunc(events, func(a, b ledger.Event) int { return a.Position.Compare(b.Position) })

	return slices.CompactFunc(events, func(a, b ledger.Event) bool { return a.Position == b.Position })
}
