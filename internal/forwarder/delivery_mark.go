package forwarder

import (
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// highWaterMark identifies the newest event of this outbox in the stream. Events are published in
// order, so after a failure the publisher skips the events up to the mark, and resumes with the next.
// The mark never moves back: if the stream loses messages, the session ends.
//
// The mark has two halves. The position is the event's place in PostgreSQL's commit order, and says
// where to resume. The sequence is JetStream's number of the message, and says where to look when
// checking that the stream still has it. They usually move together. If the stream discards an event
// as a duplicate, only the position moves.
type highWaterMark struct {
	ledger.Mark

	// localSystemID identifies the cluster that this session reads. After pg_upgrade, for example,
	// Mark.SystemID differs from it until the first event of the new cluster is stored.
	localSystemID string
}

// localPosition returns the mark's position in the local cluster's WAL. It is zero for a mark of a former
// cluster, whose events precede all events of this one, even if their LSNs are higher.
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

// raiseToEvent advances the mark's position, unless the event is a late duplicate of an earlier one. A
// frozen leader that resumes can add such a message to a shared stream.
func (m *highWaterMark) raiseToEvent(systemID string, event ledger.Event) {
	isLater := systemID == m.localSystemID && event.Position.Compare(m.Position) > 0

	// The position of a former cluster cannot be compared, so any event replaces it.
	isMarkForeign := m.SystemID != m.localSystemID

	if isLater || isMarkForeign {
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

// reviseServer updates which NATS process could still lose the mark's message, given the state of that
// message in a check that has found no loss. It reports whether that has changed.
//
// NATS acknowledges a message before it is on disk. If the message is gone later, either a power
// failure has destroyed it, or an operator has purged it. It counts as lost if the process that the
// mark names has been replaced since; see [ledger.Vanished]. So the mark names:
//
//   - the current process, if the message is there and too recent to be on disk;
//   - none, if the message is old enough, or has been seen to be removed on purpose.
func (m *highWaterMark) reviseServer(messageState ledger.MessageState, server streamServer) bool {
	previous := m.ServerID

	wasAtRisk := previous != ""
	mayBeUnsynced := server.now().Sub(m.MessageAt) <= ledger.SyncPeriod

	isAtRisk := wasAtRisk && messageState == ledger.Kept && mayBeUnsynced
	if isAtRisk {
		m.ServerID = server.id
	} else {
		m.ServerID = ""
	}

	return m.ServerID != previous
}

// streamServer is the stream's server as of a check.
type streamServer struct {
	// id is the result of [ledger.ServerAtRisk]. If the server has restarted since the check, new
	// messages are ascribed to the former process. That errs toward republishing them.
	id string

	// time is what the server's clock showed at checkedAt.
	time      time.Time
	checkedAt time.Time
}

// now estimates the server's clock, which dates the messages and may differ from that of this process.
func (s streamServer) now() time.Time {
	return s.time.Add(time.Since(s.checkedAt))
}
