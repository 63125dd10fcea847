package forwarder

import (
	"time"

	"github.com/outbox-cdc/outbox-cdc/sink"
)

// streamEnd tracks the last sequence of the stream, and whether other publishers write to it too.
//
// In a stream of its own, each publish states the sequence that it expects at the end, so the stream
// rejects a frozen leader that resumes. In a shared stream, that expectation would fail all the time.
// Nothing is configured: a stream counts as shared while other publishers' messages keep appearing.
type streamEnd struct {
	// sequence is the last one whose message has been acknowledged or read back.
	sequence uint64

	// foreignAt is when a message of another publisher was last seen.
	foreignAt time.Time

	// idleAt is a time at which this outbox had published nothing after sequence, or zero. idleSequence
	// is the stream's last sequence when such a time was last stored in PostgreSQL. They let a search
	// for our newest message skip the older messages of other publishers; see [streamView.recordIdle].
	idleAt       time.Time
	idleSequence uint64

	// nextCheckAt is when an idle publisher checks the stream again.
	nextCheckAt time.Time
}

// sharedPeriod is how long a stream counts as shared after a message of another publisher.
const sharedPeriod = time.Minute

func (e *streamEnd) isShared() bool {
	return time.Since(e.foreignAt) < sharedPeriod
}

// expectedSequence returns the last sequence that the stream must have to accept the next message.
func (e *streamEnd) expectedSequence() uint64 {
	if e.isShared() {
		return sink.AnySequence
	}

	return e.sequence
}

// applyAck moves the end past the messages that a publish has stored.
func (e *streamEnd) applyAck(ack sink.Ack) {
	// The sequence of a duplicate is that of the original message.
	if ack.Stored == 0 || ack.Duplicate {
		return
	}

	// If the end was at 50, a batch of 10 ends at 60, unless someone else has published in between.
	if ack.Sequence != e.sequence+uint64(ack.Stored) {
		e.foreignAt = time.Now()
	}

	e.sequence = ack.Sequence
}

// applyStatus adopts the end that the stream reports. markSequence is the sequence of this outbox's
// newest message, and must be up to date. isLastRemoved means that the message with the last sequence is
// gone.
func (e *streamEnd) applyStatus(status sink.StreamStatus, markSequence uint64, isLastRemoved bool) {
	// Every message of this source has been read back, so a later one is another publisher's.
	endsWithUnknownMessage := status.LastSequence != max(e.sequence, markSequence)

	// A power failure can destroy the messages 48 to 50 and keep 50 as the last sequence. That is no sign
	// of another publisher. On a work queue it may be, because consumers remove messages.
	isOwnLoss := isLastRemoved && status.Retention == "limits"

	if status.Messages > 0 && endsWithUnknownMessage && !isOwnLoss {
		e.foreignAt = time.Now()
	}

	e.sequence = status.LastSequence
}
