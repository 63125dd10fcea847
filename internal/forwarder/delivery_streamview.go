package forwarder

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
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

	// inference is active while events up to the mark need a receipt, and their messages are gone. No
	// other receipt may record the mark until it ends.
	inference inference

	// lastOwed is the position of the last event that was owed when the session started, or nothingOwed.
	lastOwed decode.Position

	// The remaining fields are shared with the publisher. The view does not modify the window.
	origin   origin
	stream   streamConn
	window   *window
	recent   *recentIDs
	receipts *ledger.Recorder
	observer *publishObserver
}

// refreshMark updates the high-water mark by reading back the messages whose
// acknowledgement or receipt was lost.
func (v *streamView) refreshMark(ctx context.Context) error {
	status, err := v.verifyAndRecordMark(ctx)
	if err != nil {
		return err
	}

	isLastRemoved, err := v.readBack(ctx, status)
	if err != nil {
		return err
	}

	v.end.applyStatus(status, v.mark.Sequence, isLastRemoved)
	v.orphans.report(ctx, v.observer)

	// The next receipt begins after the end of the stream, unless it is to name inferred events, whose
	// messages were earlier.
	if !v.inference.isActive {
		v.receipts.PassSequences(status.LastSequence)
	}

	return nil
}

// verifyAndRecordMark fails unless the stream accepts events and has not lost the high-water mark. It
// updates the view with what it has learned about the server, which may add a receipt.
func (v *streamView) verifyAndRecordMark(ctx context.Context) (sink.StreamStatus, error) {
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
	v.recordMarkChanges(status, messageState)

	return status, nil
}

// recordMarkChanges updates which stream and which NATS process have the mark's message. If either has
// changed, it adds a receipt that has the mark and no events.
func (v *streamView) recordMarkChanges(status sink.StreamStatus, messageState ledger.MessageState) {
	// A stream that is restored from a backup has a new creation time, which a receipt has to record.
	// After a later purge, the stream would otherwise look like a new one that never had the mark's
	// message.
	hasStreamChanged := v.mark.Sequence > 0 && !v.mark.IsOfStream(status)
	v.mark.StreamCreatedAt = status.CreatedAt

	if v.inference.isActive {
		return
	}

	// Say that an operator has purged the mark's message. Unless a receipt records that the message was
	// already gone, a later restart of the server would make the purge look like a power failure.
	if hasServerChanged := v.mark.reviseServer(messageState, v.server); hasServerChanged || hasStreamChanged {
		v.receipts.Add(v.mark.Mark)
	}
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

// lastAccountedFor returns the position up to which no event has to be read from the table again. That
// is the mark, which must be up to date, unless messages were removed before they got a receipt.
func (v *streamView) lastAccountedFor() decode.Position {
	if v.inference.isActive {
		return v.inference.after
	}

	return v.mark.localPosition()
}
