package forwarder

import (
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// sharedPeriod is how long a stream counts as shared after a message of another publisher.
const sharedPeriod = time.Minute

// highWaterMark identifies the newest event of this source in the stream. It never moves back:
// if the stream does, the session ends.
type highWaterMark struct {
	ledger.Mark

	// localSystemID identifies the cluster that this session reads. Mark.SystemID differs from it
	// until the first event of this cluster is stored.
	localSystemID string
}

// localPosition returns the mark's position in the local cluster's WAL. Events of another cluster
// precede all events of this one.
func (m *highWaterMark) localPosition() decode.Position {
	if m.SystemID != m.localSystemID {
		return decode.Position{}
	}

	return m.Position
}

// precedes reports whether the mark is before a position of the local cluster.
func (m *highWaterMark) precedes(position decode.Position) bool {
	return m.localPosition().Compare(position) < 0
}

// raiseToEvent advances the mark, unless the event is a late duplicate of an earlier one.
func (m *highWaterMark) raiseToEvent(systemID string, event ledger.Event) {
	isLater := systemID == m.localSystemID && event.Position.Compare(m.Position) > 0

	if isLater || m.SystemID != m.localSystemID {
		m.SystemID = systemID
		m.Position = event.Position
		m.EventID = event.ID
	}
}

// raiseToMessage advances the mark's sequence, unless it is already past the message. serverID and storedAt
// are as in [ledger.Mark].
func (m *highWaterMark) raiseToMessage(sequence uint64, messageID, serverID string, storedAt time.Time) {
	if sequence > m.Sequence {
		m.Sequence = sequence
		m.MessageID = messageID
		m.ServerID = serverID
		m.MessageAt = storedAt
	}
}

// reviseServer updates which server could still lose the mark's message, given its fate in a check that has
// found no loss. It reports whether that has changed.
func (m *highWaterMark) reviseServer(fate ledger.Fate, server streamServer) bool {
	previous := m.ServerID

	isAtRisk := previous != "" && fate == ledger.Kept && server.now().Sub(m.MessageAt) <= ledger.SyncPeriod
	if isAtRisk {
		m.ServerID = server.id
	} else {
		m.ServerID = ""
	}

	return m.ServerID != previous
}

// streamServer is the stream's server as of a check.
type streamServer struct {
	// id is the result of [ledger.ServerAtRisk]. An outdated one errs toward republishing.
	id string

	// time is what the server's clock showed at checkedAt.
	time      time.Time
	checkedAt time.Time
}

func (s streamServer) now() time.Time {
	return s.time.Add(time.Since(s.checkedAt))
}

// streamEnd is what the publisher knows about the end of the stream. The end is after the
// high-water mark if other publishers share the stream.
type streamEnd struct {
	// sequence is the last one whose message has been acknowledged or read back.
	sequence uint64

	// foreignAt is when a message of another publisher was last seen.
	foreignAt time.Time

	// idleAt is a time at which this source had published nothing after sequence, or zero.
	// idleSequence is the stream's last sequence when such a time was last recorded in a receipt.
	idleAt       time.Time
	idleSequence uint64

	// nextCheckAt is when an idle publisher checks the stream again.
	nextCheckAt time.Time
}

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

	if ack.Sequence != e.sequence+uint64(ack.Stored) {
		e.foreignAt = time.Now()
	}

	e.sequence = ack.Sequence
}

// applyStatus adopts the end that the stream reports. markSequence must be up to date.
func (e *streamEnd) applyStatus(status sink.StreamStatus, markSequence uint64, endsInHole bool) {
	// Unless consumers remove messages, a hole is what a power failure leaves, and no sign of another publisher.
	endsWithUnknownMessage := status.LastSequence != max(e.sequence, markSequence)
	isOwnHole := endsInHole && status.Retention == "limits"

	if status.Messages > 0 && endsWithUnknownMessage && !isOwnHole {
		e.foreignAt = time.Now()
	}

	e.sequence = status.LastSequence
}
