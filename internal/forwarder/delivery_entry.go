package forwarder

import (
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// entry is an event on its way to the stream. The reader makes one for each row that the slot sends,
// and the restorer for each owed event, which it reads from the table; see delivery_restore.go.
type entry struct {
	id    string
	event *decode.Event

	// message is the encoded event. It is nil if the event is lost or cannot be encoded.
	message *sink.Message

	// poison is the reason why the event can never be published, once that is known.
	poison *sink.Poison

	// reservedBytes is the entry's share of the queue's memory limit.
	reservedBytes int64

	// wait is nil unless the event has had to wait for a synchronous standby server.
	wait *standbyWait

	// sent means that the message has been sent at least once.
	sent bool

	// owed means that an owed receipt names the event. restored means that it does so because the stream has
	// lost the message.
	owed     bool
	restored bool

	// readAt is when the restorer queued the event. It is zero unless the event is owed.
	readAt time.Time

	// isLastOwed means that no later event was owed when this one was queued.
	isLastOwed bool

	// lost means that there is nothing to publish, only a position for the high-water mark to pass.
	// Either the event is owed and its row has been deleted, or the restorer has queued a mere
	// position.
	lost bool

	// deadLetter is the number of the dead letter that the event retries, or zero.
	deadLetter int64

	// hasDeadLetter means that the event is already stored as a dead letter, or as held.
	hasDeadLetter bool

	// isSettled means that a stale slot has sent the event, after another slot had passed it.
	isSettled bool
}

// isOmitted reports whether the event needs neither a message nor a new dead letter.
func (e *entry) isOmitted() bool {
	return e.lost || e.hasDeadLetter || e.isSettled
}

// isReleased reports whether the event has been a dead letter, or held by one, and is now tried again.
func (e *entry) isReleased() bool {
	return ledger.Reason(e.event.Republished) == ledger.ReasonRetry
}

func (e *entry) receiptEvent() ledger.Event {
	return ledger.Event{
		ID:          e.id,
		Position:    e.event.Position,
		Republished: e.event.Republished,
		DeadLetter:  e.deadLetter,
	}
}

// displayID returns the event ID for messages.
func (e *entry) displayID() string {
	return abbreviate(e.id)
}

// displayAggregate returns the aggregate of the event for messages.
func (e *entry) displayAggregate() string {
	return formatAggregate(string(e.event.Value(decode.FieldAggregateType)), string(e.event.Value(decode.FieldAggregateID)))
}

// formatAggregate returns an aggregate as --aggregate takes it, or "" if there is none.
func formatAggregate(aggregateType, id string) string {
	if id == "" {
		return ""
	}

	return abbreviate(aggregateType + "/" + id)
}

// abbreviate shortens a value of a poison event, which can have any length.
func abbreviate(text string) string {
	const maxBytes = 256

	if len(text) <= maxBytes {
		return text
	}

	return strings.ToValidUTF8(text[:maxBytes], "") + "..."
}
