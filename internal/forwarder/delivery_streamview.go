package forwarder

import (
	"context"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// streamView keeps the publisher's knowledge of the stream in step with the stream itself. It is not
// safe for concurrent use.
//
// The view has a high-water mark: the newest message of this outbox that it knows of. The mark comes
// from the last acknowledgement or, at the start of a session, from the newest receipt, which is the
// record of a delivery in PostgreSQL. The stream can differ in both directions. With the mark at
// sequence 50:
//
//   - If the stream ends at 53, an acknowledgement or a receipt was lost. The view reads 51 to 53
//     back, records receipts for them, and raises the mark.
//   - If the stream ends at 47, it has been rolled back, as by a power failure. The session ends. The
//     events of 48 to 50 are then owed: the next session publishes them again from the table.
type streamView struct {
	mark    highWaterMark
	end     streamEnd
	server  streamServer
	orphans orphanFinder

	// isOvertaken means that another leader has published during this session.
	isOvertaken bool

	// inference is nil unless events up to the mark need a receipt, and their messages are gone.
	inference *inference

	// lastOwed is the position of the last event that was owed when the session started, or zero if none was.
	lastOwed decode.Position

	// The remaining fields are shared with the publisher. The view does not modify the window.
	origin   origin
	stream   streamConn
	window   *window
	recent   *recentIDs
	receipts *ledger.Recorder
	observer *publishObserver
}

// readBackPageSize is the number of messages that are examined together.
const readBackPageSize = 1000

// refreshMark updates the high-water mark by reading back the messages whose
// acknowledgement or receipt was lost.
func (v *streamView) refreshMark(ctx context.Context) error {
	status, err := v.checkStream(ctx)
	if err != nil {
		return err
	}

	endsInHole, err := v.readBack(ctx, status)
	if err != nil {
		return err
	}

	v.end.applyStatus(status, v.mark.Sequence, endsInHole)
	v.orphans.report(ctx, v.observer)

	// The next receipt begins after the end of the stream, unless it is to name inferred events, whose
	// messages were earlier.
	if v.inference == nil {
		v.receipts.PassSequences(status.LastSequence)
	}

	return nil
}

// checkStream verifies that the stream accepts events and has not lost the high-water mark.
func (v *streamView) checkStream(ctx context.Context) (sink.StreamStatus, error) {
	status, err := v.stream.Check(ctx)
	if err != nil {
		return status, err
	}

	v.recent.duplicateWindow = status.DuplicateWindow

	// The ID is read before the message, so a message is never ascribed to a later process than its own.
	server := streamServer{time: status.ServerTime, checkedAt: time.Now()}
	if server.id, err = ledger.ServerAtRisk(ctx, v.stream, status); err != nil {
		return status, err
	}

	messageState, err := ledger.MessageStateOf(ctx, v.stream, status, v.mark.Mark)
	if err != nil {
		return status, err
	}
	if messageState.IsLoss() {
		// A stream that is being deleted loses its messages before it disappears.
		if _, err := v.stream.Check(ctx); fault.Is(err, fault.CodeStreamMissing) {
			return status, err
		}

		return status, ledger.ErrRolledBack
	}

	v.server = server

	// A stream that is restored from a backup has a new creation time, which a receipt has to record.
	// After a later purge, the stream would otherwise look like a new one that never had the mark's
	// message.
	isRestored := v.mark.Sequence > 0 && !v.mark.IsOfStream(status)
	v.mark.StreamCreatedAt = status.CreatedAt

	// Say that an operator has purged the mark's message. An empty receipt records that this check has seen
	// it gone, or else a later restart of the server would make that look like a power failure. During an
	// inference, no receipt may record the mark yet.
	if v.inference == nil && (v.mark.reviseServer(messageState, server) || isRestored) {
		v.receipts.Add(v.mark.Mark)
	}

	return status, nil
}

// storedMessage is a message of this source that has been read back.
type storedMessage struct {
	*stream.MessageInfo

	systemID string
	event    ledger.Event

	// followsHole means that a message between the mark and this one has been removed, as by a
	// consumer of a work queue.
	followsHole bool

	// endsHole means that the message just before this one has been removed.
	endsHole bool

	// isOrphaned is set by [orphanFinder.record].
	isOrphaned bool
}

// readBack raises the mark to each later message of this source, and adds it to the receipts. It reports
// whether the message with the stream's last sequence is gone.
func (v *streamView) readBack(ctx context.Context, status sink.StreamStatus) (endsInHole bool, err error) {
	nextSequence := ledger.ScanStart(ctx, v.stream, status, v.mark.Sequence, v.end.idleAt)
	sawHole := false

	var page []storedMessage

	err = v.stream.Scan(ctx, nextSequence, status.LastSequence, func(m *stream.MessageInfo) error {
		endsHole := m.Sequence != nextSequence
		sawHole = sawHole || endsHole
		nextSequence = m.Sequence + 1

		// In a shared stream, the message may be another publisher's.
		systemID, sourceName, _ := strings.Cut(m.Source, "/")
		if sourceName != v.origin.outbox.Source {
			return nil
		}

		position, err := v.origin.validateMessage(m, systemID, v.window.receivedLSN)
		if err != nil {
			return err
		}

		event := ledger.Event{ID: m.EventID, Position: position, Republished: m.Republished}
		page = append(page, storedMessage{MessageInfo: m, systemID: systemID, event: event, followsHole: sawHole, endsHole: endsHole})

		if len(page) < readBackPageSize {
			return nil
		}

		full := page
		page = nil

		return v.recordStored(ctx, full)
	})
	if err != nil {
		return false, err
	}

	endsInHole = nextSequence <= status.LastSequence

	return endsInHole, v.recordStored(ctx, page)
}

// recordStored raises the mark past a page of messages, and gives a receipt to those that prove a delivery.
func (v *streamView) recordStored(ctx context.Context, page []storedMessage) error {
	if err := v.orphans.record(ctx, page); err != nil {
		return err
	}

	for _, m := range page {
		// The removed messages may have been ours, and cannot be read back. Their events are
		// identified when the slot or the restorer supplies them again; see [inference].
		if v.inference == nil && m.followsHole && v.arrivesAgain(m) {
			v.inference = &inference{after: v.mark.localPosition()}
		}

		var proven []ledger.Event
		if v.provesDelivery(m) {
			proven = append(proven, m.event)
		}

		// A new message that this session has not sent is another leader's. That is true even if this
		// session has sent later positions, because the other leader may have given a replayed row an
		// earlier one.
		if position := m.event.Position; v.mark.precedes(position) && !v.window.hasSent(position) {
			v.isOvertaken = true
		}

		v.mark.raiseToEvent(m.systemID, m.event)
		v.mark.raiseToMessage(m.Sequence, m.MessageID, v.server.id, m.StoredAt)

		if inferred := v.inference; inferred != nil {
			inferred.readBack = append(inferred.readBack, proven...)
			continue
		}

		// The range of a receipt tells the sequences of its events, so it must not include a hole.
		if m.endsHole {
			v.receipts.PassSequences(m.Sequence - 1)
		}

		v.receipts.Add(v.mark.Mark, proven...)
	}

	return v.receipts.WaitForCapacity(ctx)
}

// arrivesAgain reports whether the event of a message has yet to pass through the window, from the
// slot or as an owed event. Say that the message is at 200, and that the slot has been recreated at
// 300. Neither its event nor those before it will arrive, so an inference would have nothing to
// collect.
func (v *streamView) arrivesAgain(m storedMessage) bool {
	position := m.event.Position
	isOwed := v.mark.precedes(position) && position.Compare(v.lastOwed) <= 0
	isAheadOfWindow := position.Compare(v.window.nextPosition) >= 0

	return m.systemID == v.origin.SystemID && (isOwed || isAheadOfWindow)
}

// provesDelivery reports whether a message belongs to the row that has its event ID now.
//
// A UUID always does, unless the message is an orphan. The ID 42, however, may have been issued again, as in
// a table that was set up anew. It counts only in a message of this cluster that follows the mark.
func (v *streamView) provesDelivery(m storedMessage) bool {
	followsMark := m.systemID == v.origin.SystemID && v.mark.precedes(m.event.Position)

	return !m.isOrphaned && (m.HasUUID() || followsMark)
}

// recordIdle lets a later readBack ignore the messages that other publishers have added so far. If this
// outbox is idle for a week in a busy shared stream, the next session would otherwise read them all.
func (v *streamView) recordIdle(status sink.StreamStatus) {
	v.end.idleAt = status.ServerTime

	recordedSequence := max(v.mark.Sequence, v.end.idleSequence)
	if status.LastSequence > recordedSequence+ledger.CheapScan {
		v.end.idleSequence = status.LastSequence
		v.receipts.AddIdle(v.mark.Mark, v.end.idleAt)
	}
}

// endsInLateMessage reports whether a former leader has stored a message since the mark was read, as
// when it was frozen in the middle of a publish. The next publish would reveal the message. On an
// idle outbox, it would be left without a receipt and, after a failover, without an incident.
func (v *streamView) endsInLateMessage(ctx context.Context, status sink.StreamStatus) (bool, error) {
	if status.LastSequence <= v.end.sequence {
		return false, nil
	}

	last, err := v.stream.Message(ctx, status.LastSequence)

	return last != nil && last.Source == v.origin.source(), err
}
