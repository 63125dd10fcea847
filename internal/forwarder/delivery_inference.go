package forwarder

import (
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// inference collects events that are known to have been stored although they cannot be read back.
//
// Say that a leader publishes B and C to a work queue, and crashes before it writes their receipt. A
// consumer then removes B:
//
//	event      A        B        C
//	receipt    yes      no       no
//	message    removed  removed  present
//
// The next leader reads C back. The stream is filled in order, so B was stored too, but its ID is
// unknown until the reader supplies it again. Without a receipt, the audit would report B as a gap,
// and recover would publish it a second time.
//
// This is the only case in which fast-forwarding past an event yields a receipt: in general, an event
// before the high-water mark may be part of a gap.
type inference struct {
	// after is the position of the last event before the missing messages: A.
	after decode.Position

	// events are those that the reader has supplied since: B and C.
	events []ledger.Event

	// readBack contains the events whose messages follow the missing ones: C. Their receipt has to
	// wait, because it would move the recorded mark past B. They are kept because the reader need not
	// supply them again: the slot may be past them, or their rows deleted.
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
	return e.event.Position.Compare(i.after) > 0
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
	// Say that an earlier leader restored its neighbors from the table, found its row deleted, and left
	// it out. After a failover, the slot may send it again, and the incident that names it may be lost.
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
