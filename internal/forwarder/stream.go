package forwarder

import (
	"context"
	"errors"
	"time"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// trackedStream publishes to the stream, and keeps track of where it ends. Only the publisher's goroutine
// uses it.
//
// Its high-water mark comes from the last acknowledgement or, at the start of a session, from the newest
// receipt. After a failure, the stream can differ in both directions. With the mark at sequence 50:
//
//   - If the stream ends at 53, an acknowledgement or a receipt was lost. The messages 51 to 53 are read
//     back, get receipts, and raise the mark; see readback.go.
//   - If the stream ends at 47, it has been rolled back, as by a power failure. The session ends, and the
//     next one publishes the events of 48 to 50 again from the table.
type trackedStream struct {
	conn     streamConn
	origin   origin
	recorder *checkpoint.Recorder

	// window is only read, to relate a message to the events of this session.
	window *window

	// Invariant: the mark never moves back.
	mark highWaterMark
	end  streamEnd

	// stale means that the stream may have messages after the mark, or may have lost it.
	stale bool

	// server and duplicateWindow are as of the last call of verify.
	server          streamServer
	duplicateWindow time.Duration

	// clockTolerance is the margin in [checkpoint.Mark.MessageBefore].
	clockTolerance time.Duration

	// The remaining fields serve readback.go.
	orphans orphanFinder

	// Invariant: while the inference is active, only recordSkipped records the mark in a receipt.
	inference inference

	// lastQueued is the position of the last event that was queued when the session began, or nothingQueued.
	lastQueued decode.Position

	// isOvertaken means that a message has been read back which this session has not sent. It has to outlast
	// a read-back that fails halfway.
	isOvertaken bool

	// hasSkippedQueued means that a queued event has been skipped since the last call of recordSkipped.
	hasSkippedQueued bool
}

// errStaleMark means that the mark has to be read from the stream again. It is not a failure.
var errStaleMark = errors.New("the end of the stream has to be read again")

// errOvertaken ends a session during which another leader has published, as when this process was
// frozen. That leader may have stored dead letters which this session does not know of, so to
// continue could publish events that have to wait for them.
var errOvertaken = fault.NewTransient("another leader has published events since this process acquired the slot", "", nil)

// has reports whether a position is at or before the mark.
func (s *trackedStream) has(position decode.Position) bool {
	return !s.mark.precedes(position)
}

func (s *trackedStream) highWaterMark() checkpoint.Mark {
	return s.mark.Mark
}

// raiseMark moves the mark to an event that has been acknowledged or needs no message, and returns it.
func (s *trackedStream) raiseMark(event checkpoint.Event) checkpoint.Mark {
	s.mark.raiseToEvent(s.origin.SystemID, event)

	return s.mark.Mark
}

func (s *trackedStream) mode() sink.Mode {
	return s.conn.Mode(s.end.expectedSequence())
}

func (s *trackedStream) batchLimits() batchLimits {
	return batchLimits{maxSize: s.conn.MaxBatch(s.end.expectedSequence()), duplicateWindow: s.duplicateWindow}
}

// publish appends messages to the stream. The acknowledgement is valid even with an error.
func (s *trackedStream) publish(ctx context.Context, messages []*sink.Message) (sink.Ack, error) {
	// The server is noted first, so that a message is never ascribed to a process that started later.
	serverID := s.server.id
	sentAt := s.server.now()

	ack, err := s.conn.Publish(ctx, messages, s.end.expectedSequence())
	if ack.Stored == 0 {
		return ack, err
	}

	// In a shared stream, no expected sequence guards against a rollback. If the mark is at sequence 50, a
	// batch of 10 should end at 60 or later. If it ends at 55, the stream has either lost messages or
	// discarded duplicates, and only a check can tell which.
	if !ack.Duplicate && ack.Sequence < s.mark.Sequence+uint64(ack.Stored) {
		if _, err := s.verify(ctx); err != nil {
			return sink.Ack{Sent: ack.Sent}, err
		}
	}

	s.end.applyAck(ack)
	s.mark.raiseToMessage(ack.Sequence, ack.MessageID, serverID, sentAt, s.server.latestNow().Add(s.clockTolerance))

	return ack, err
}

// reconnected is signaled when the NATS connection has changed. A caller that receives from it must
// call invalidate.
func (s *trackedStream) reconnected() <-chan struct{} {
	return s.conn.Changed()
}

// invalidate makes the mark stale.
func (s *trackedStream) invalidate() {
	s.stale = true
}

// isStale reports whether reload has to be called before the mark is used.
func (s *trackedStream) isStale() bool {
	select {
	case <-s.reconnected():
		s.invalidate()
	default:
	}

	return s.stale
}

// load reads the mark for the first time, and returns the queued events that remain to be published.
func (s *trackedStream) load(ctx context.Context) (queuedRange, error) {
	if err := s.catchUp(ctx); err != nil {
		return queuedRange{}, err
	}

	// The messages that have been read back so far are the work of earlier sessions.
	s.isOvertaken = false

	queued := queuedRange{mark: s.mark.localPosition(), after: s.mark.localPosition(), last: s.lastQueued}

	switch {
	case s.inference.isActive:
		// The inference has to see the events of the removed messages again.
		queued.after = s.inference.after

	case queued.last != nothingQueued && queued.isEmpty():
		// An earlier leader has published them all. Any new receipt removes them from the ledger.
		s.recorder.Add(s.mark.Mark)
	}

	return queued, nil
}

// reload updates a stale mark.
func (s *trackedStream) reload(ctx context.Context) error {
	if err := s.catchUp(ctx); err != nil {
		return err
	}

	if s.isOvertaken {
		return errOvertaken
	}

	s.stale = false

	return nil
}

// catchUp verifies the mark, and raises it past the messages whose acknowledgement or receipt was lost.
func (s *trackedStream) catchUp(ctx context.Context) error {
	status, err := s.verify(ctx)
	if err != nil {
		return err
	}

	isLastRemoved, err := s.readBack(ctx, status)
	if err != nil {
		return err
	}

	s.end.applyStatus(status, s.mark.Sequence, isLastRemoved)
	s.orphans.logRecorded(ctx)

	// The next receipt begins after the end of the stream, unless it is to name inferred events, whose
	// messages were earlier.
	if !s.inference.isActive {
		s.recorder.SkipSequences(status.LastSequence)
	}

	return nil
}

// check verifies the mark while nothing is being published.
//
// It returns errStaleMark if a former leader has stored a message since the mark was read, as when it was
// frozen in the middle of a publish. On an idle outbox, that message would be left without a receipt.
func (s *trackedStream) check(ctx context.Context) (sink.StreamStatus, error) {
	status, err := s.verify(ctx)
	if err != nil || status.LastSequence <= s.end.sequence {
		return status, err
	}

	last, err := s.conn.Message(ctx, status.LastSequence)
	if err == nil && last != nil && last.Source == s.origin.source() {
		err = errStaleMark
	}

	return status, err
}

// verify fails unless the stream accepts events, and has not lost the message at the mark.
func (s *trackedStream) verify(ctx context.Context) (sink.StreamStatus, error) {
	requestedAt := time.Now()

	status, err := s.conn.Check(ctx)
	if err != nil {
		return status, err
	}

	s.duplicateWindow = status.DuplicateWindow

	// The ID is read before the message, so a message is never ascribed to a later process than its own.
	server := streamServer{time: status.ServerTime, requestedAt: requestedAt, checkedAt: time.Now()}
	if server.id, err = ledger.ServerAtRisk(ctx, s.conn, status); err != nil {
		return status, err
	}

	messageState, err := ledger.MessageStateOf(ctx, s.conn, status, s.mark.Mark)
	if err != nil {
		return status, err
	}
	if messageState.IsLoss() {
		// A stream that is being deleted loses its messages before it disappears.
		if _, err := s.conn.Check(ctx); fault.Is(err, fault.CodeStreamMissing) {
			return status, err
		}

		return status, ledger.ErrRolledBack
	}

	s.server = server
	s.reviseMark(status, messageState)

	return status, nil
}

// reviseMark updates which stream and which NATS process have the mark's message, and records a change of
// either in a receipt.
func (s *trackedStream) reviseMark(status sink.StreamStatus, messageState ledger.MessageState) {
	// A stream that is restored from a backup has a new creation time. Unless a receipt records that, a
	// later purge would make the stream look like a new one that never had the mark's message.
	hasStreamChanged := s.mark.Sequence > 0 && !s.mark.IsOfStream(status.CreatedAt)
	s.mark.StreamCreatedAt = status.CreatedAt

	// If the stream is a copy, the message has a new time.
	if hasStreamChanged {
		s.mark.MessageBefore = time.Time{}
	}

	if s.inference.isActive {
		return
	}

	// Say that an operator has purged the mark's message. Unless a receipt records that the message was
	// already gone, a later restart of the server would make the purge look like a power failure.
	if hasServerChanged := s.mark.reviseServer(messageState, s.server); hasServerChanged || hasStreamChanged {
		s.recorder.Add(s.mark.Mark)
	}
}

// recordIdle lets a later read-back ignore the messages that other publishers have added so far. If this
// outbox is idle for a week in a busy shared stream, the next session would otherwise read them all.
func (s *trackedStream) recordIdle(status sink.StreamStatus) {
	s.end.idleAt = status.ServerTime

	recordedSequence := max(s.mark.Sequence, s.end.idleSequence)
	if status.LastSequence > recordedSequence+ledger.CheapScan {
		s.end.idleSequence = status.LastSequence
		s.recorder.AddIdle(s.mark.Mark, s.end.idleAt)
	}
}

// highWaterMark identifies the newest event of this outbox in the stream.
//
// Its position says where to resume. Its sequence says where to look when checking that the stream still
// has the message. They usually move together, but if the stream discards an event as a duplicate, only
// the position moves.
type highWaterMark struct {
	checkpoint.Mark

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
func (m *highWaterMark) raiseToEvent(systemID string, event checkpoint.Event) {
	isLater := systemID == m.localSystemID && event.Position.Compare(m.Position) > 0

	// The position of a former cluster cannot be compared, so any event replaces it.
	isMarkForeign := m.SystemID != m.localSystemID

	if isLater || isMarkForeign {
		m.SystemID = systemID
		m.Position = event.Position
		m.EventID = event.ID
	}
}

// raiseToMessage advances the mark's sequence, unless it is already past the message. The other arguments
// are as in [checkpoint.Mark].
func (m *highWaterMark) raiseToMessage(sequence uint64, messageID, serverID string, storedAt, storedBefore time.Time) {
	if sequence > m.Sequence {
		m.Sequence = sequence
		m.MessageID = messageID
		m.ServerID = serverID
		m.MessageAt = storedAt
		m.MessageBefore = storedBefore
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

	// time is what the server's clock showed at some moment between requestedAt and checkedAt.
	time        time.Time
	requestedAt time.Time
	checkedAt   time.Time
}

// now estimates the server's clock, which dates the messages and may differ from that of this process.
// The estimate is never too late.
func (s streamServer) now() time.Time {
	return s.time.Add(time.Since(s.checkedAt))
}

// latestNow is like now, but is never too early.
func (s streamServer) latestNow() time.Time {
	return s.time.Add(time.Since(s.requestedAt))
}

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
	// for our newest message skip the older messages of other publishers; see [trackedStream.recordIdle].
	idleAt       time.Time
	idleSequence uint64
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
	if ack.Duplicate {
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
