package forwarder

import (
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// entry is an event on its way to the stream, together with its delivery state.
//
// Most entries come from the replication slot. The others are owed: the ledger in PostgreSQL lists
// them as still to be published, because the stream has lost their messages or a command such as
// replay has requested them. The [restorer] reads those from the outbox table.
type entry struct {
	id    string
	event *decode.Event

	// message is the encoded event. It is nil for a placeholder, and if the event cannot be encoded.
	message *sink.Message

	// poison is the reason why the event can never be published, once that is known.
	poison *sink.Poison

	// reservedBytes is the entry's share of the queue's memory limit.
	reservedBytes int64

	// wait is nil unless the event has had to wait for a synchronous standby server.
	wait *standbyWait

	// sent means that the message has been sent at least once.
	sent bool

	// owed means that the ledger lists the event as still to be published. restored means that it is
	// owed because the stream has lost its message, rather than at the request of a command.
	owed     bool
	restored bool

	// readAt is when the restorer queued the event. It is zero unless the event is owed.
	readAt time.Time

	// isLastOwed means that no later event was owed when this one was queued.
	isLastOwed bool

	// isPlaceholder means that there is nothing to publish, as when the row of an owed event has been
	// deleted. The entry only moves the publisher past its position in the log.
	isPlaceholder bool

	// deadLetter is the number of the dead letter that the event retries, or zero.
	deadLetter int64

	// hasDeadLetter means that the event is already stored as a dead letter, or as held.
	hasDeadLetter bool

	// isSuperseded means that an outdated slot has sent the event after a failover, although the ledger
	// has already dealt with it; see window.supersededLSN.
	isSuperseded bool
}

// isOmitted reports whether the event needs neither a message nor a new dead letter.
func (e *entry) isOmitted() bool {
	return e.isPlaceholder || e.hasDeadLetter || e.isSuperseded
}

// isReleased reports whether the event has been a dead letter, or held by one, and is now tried again.
func (e *entry) isReleased() bool {
	return ledger.Reason(e.event.Republished) == ledger.ReasonRetry
}

// receiptEvent returns the form in which the ledger records the delivery of the event.
func (e *entry) receiptEvent() ledger.Event {
	return ledger.Event{
		ID:          e.id,
		Position:    e.event.Position,
		Republished: e.event.Republished,
		DeadLetter:  e.deadLetter,
	}
}
