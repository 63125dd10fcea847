package forwarder

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// receiptWriter keeps the high-water mark, and records its changes in receipts. It writes all receipts of a session,
// except that the tracker adds that of a batch. Only the publisher's goroutine uses it. The receipts are stored in
// the background, so only the two methods that take a context block.
//
// A leader resumes after the mark of the newest receipt, and never looks at earlier messages. A receipt may
// therefore record a mark only together with the events that are known to be delivered up to that mark. While an
// [inference] has yet to name some of them, nothing may be recorded. The writer thus has two states:
//
//	                  direct                         inferring
//	a message         goes into the next receipt     becomes a survivor of the inference
//	a skipped event   has its receipt already        is added to the inference
//	a revised mark    goes into the next receipt     waits for the receipt of endInference
//	a batch           goes into the next receipt     is not published
type receiptWriter struct {
	recorder *checkpoint.Recorder

	// Invariant: the sequence of the mark never moves back, nor does its position in the local cluster.
	mark highWaterMark

	// inference is nil in the state direct. beginInference and endInference change the state.
	inference *inference

	// idleAt is a time at which this outbox had published nothing after the mark, or zero. idleSequence is the
	// stream's last sequence when such a time was last put into a receipt; see recordIdle.
	idleAt       time.Time
	idleSequence uint64
}

// receiptWaiter is the part of [checkpoint.Recorder] that the other parts of a session use.
type receiptWaiter interface {
	// Sync blocks until the receipts that have been written so far are stored.
	Sync(ctx context.Context) error
}

func (w *receiptWriter) highWaterMark() highWaterMark {
	return w.mark
}

func (w *receiptWriter) isInferring() bool {
	return w.inference != nil
}

// recordedPosition returns the position of the mark in the newest receipt. During an inference, the mark in
// memory is ahead of that.
func (w *receiptWriter) recordedPosition() decode.Position {
	if w.isInferring() {
		return w.inference.after
	}

	return w.mark.localPosition()
}

// beginInference enters the state inferring, unless the writer is in it. It must be called before the mark is
// raised past the removed messages.
func (w *receiptWriter) beginInference() {
	if !w.isInferring() {
		w.inference = newInference(w.mark.localPosition())
	}
}

// infers reports whether the event at a position follows the newest receipt, although it is being skipped.
func (w *receiptWriter) infers(position decode.Position) bool {
	return w.isInferring() && position.Compare(w.inference.after) > 0
}

// addToInference takes a skipped event for which infers is true.
func (w *receiptWriter) addToInference(event skippedEvent) {
	w.inference.addSkipped(event)
}

// endInference records the mark together with the inferred events, and enters the state direct. It reports whether
// the inference accounts for every skipped event.
//
// An incomplete result is recorded too. The next session then starts at this mark and infers nothing, so it looks
// for the record of each event that the slot sends again. Without the receipt, every session would repeat the
// same inference.
func (w *receiptWriter) endInference() (isComplete bool) {
	delivered, isComplete := w.inference.conclude()

	w.recorder.AddReadBack(w.mark.Mark, delivered...)
	w.inference = nil

	return isComplete
}

// raiseMarkPastBatch returns the mark for the receipt of a batch. acked are those entries of done that the stream
// has acknowledged, and lastMessage is the last of their messages.
func (w *receiptWriter) raiseMarkPastBatch(done, acked []*entry, lastMessage messageRef) checkpoint.Mark {
	systemID := w.mark.localSystemID

	if len(acked) > 0 {
		w.mark = w.mark.withEvent(systemID, acked[len(acked)-1].receiptEvent())
		w.mark = w.mark.withMessage(lastMessage)
	}

	// An event stays queued in the ledger until a receipt has a mark at or after it. That also applies to
	// one that was not published, such as a noop.
	for _, e := range done {
		if e.isQueued() {
			w.mark = w.mark.withEvent(systemID, checkpoint.Event{Position: e.position()})
		}
	}

	return w.mark.Mark
}

// recordReadBack raises the mark past a message that has been read back.
func (w *receiptWriter) recordReadBack(m storedMessage, kind messageKind, message messageRef) {
	w.mark = w.mark.withEvent(m.systemID, m.event)
	w.mark = w.mark.withMessage(message)

	if w.isInferring() {
		w.inference.addSurvivor(survivor{Event: m.event, kind: kind, removedBefore: m.removed.sinceOurs})

		return
	}

	// A receipt stores the sequences of its events as a range, which must not include a removed message.
	if m.removed.directlyBefore > 0 {
		w.recorder.BeginAfter(m.Sequence - 1)
	}

	if kind == messageDelivered {
		w.recorder.AddReadBack(w.mark.Mark, m.event)
	} else {
		w.recorder.AddMark(w.mark.Mark)
	}
}

// applyCheck revises the mark after a check that has found no loss.
func (w *receiptWriter) applyCheck(check streamCheck) {
	revised, revision := w.mark.revisedBy(check)
	w.mark = revised

	if revision != notRevised {
		w.recordMark()
	}
}

// recordMark adds the mark to the next receipt, or leaves that to endInference.
func (w *receiptWriter) recordMark() {
	if !w.isInferring() {
		w.recorder.AddMark(w.mark.Mark)
	}
}

// endReadBack makes the next receipt begin after the stream's last sequence, unless that receipt is to name
// inferred events, whose messages were earlier.
func (w *receiptWriter) endReadBack(lastSequence uint64) {
	if !w.isInferring() {
		w.recorder.BeginAfter(lastSequence)
	}
}

// recordIdle takes the status of a stream in which this outbox has published nothing after the mark. It lets a later
// read-back ignore the messages that other publishers have added so far. If this outbox is idle for a week in a
// busy shared stream, the next session would otherwise read them all.
func (w *receiptWriter) recordIdle(status sink.StreamStatus) {
	if w.isInferring() {
		return
	}

	w.idleAt = status.ServerTime

	recordedSequence := max(w.mark.Sequence, w.idleSequence)
	if status.LastSequence > recordedSequence+ledger.CheapScan {
		w.idleSequence = status.LastSequence
		w.recorder.AddIdle(w.mark.Mark, w.idleAt)
	}
}

// lastIdleAt returns the last time that recordIdle has noted, in this session or in the newest receipt.
func (w *receiptWriter) lastIdleAt() time.Time {
	return w.idleAt
}

// waitForCapacity blocks while too many receipts are waiting to be stored.
func (w *receiptWriter) waitForCapacity(ctx context.Context) error {
	return w.recorder.WaitForCapacity(ctx)
}

// waitUntilStored blocks until the receipts that have been written so far are stored.
func (w *receiptWriter) waitUntilStored(ctx context.Context) error {
	return w.recorder.Sync(ctx)
}
