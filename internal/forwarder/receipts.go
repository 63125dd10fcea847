package forwarder

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// receiptWriter keeps the high-water mark, and writes all receipts of a session. Only the publisher's goroutine
// uses it. The receipts are stored in the background, so only the two methods that take a context block.
//
// A leader resumes after the mark of the newest receipt. A receipt may therefore record a mark only together with
// every delivered event up to that mark. The state says whether those events are known:
//
//	         beginInference
//	direct  --------------->  inferring
//	        <---------------
//	          endInference
type receiptWriter struct {
	recorder *checkpoint.Recorder
	tracker  *checkpoint.Tracker

	// Invariant: the mark never moves back.
	mark highWaterMark

	// Invariant: inference is zero in the state direct.
	state     receiptState
	inference inference

	// idleAt is a time at which this outbox had published nothing after the mark, or zero. idleSequence is the
	// stream's last sequence when such a time was last put into a receipt; see recordIdle.
	idleAt       time.Time
	idleSequence uint64
}

type receiptState uint8

const (
	// direct means that every change of the mark goes into a receipt at once.
	direct receiptState = iota

	// inferring means that the events of some removed messages are still unknown. The mark changes only in
	// memory, until finishSkipped records it together with the result of the [inference].
	inferring
)

// receiptWaiter is the part of [checkpoint.Recorder] that the other parts of a session use.
type receiptWaiter interface {
	// Sync blocks until the receipts that have been written so far are stored.
	Sync(ctx context.Context) error
}

func (w *receiptWriter) highWaterMark() highWaterMark {
	return w.mark
}

// recordedPosition returns the position of the mark in the newest receipt.
func (w *receiptWriter) recordedPosition() decode.Position {
	if w.state == inferring {
		return w.inference.after
	}

	return w.mark.localPosition()
}

// finishBatch raises the mark past a batch, and finishes its events. The tracker must have the outcomes of the
// entries in done. acked are those that the stream has acknowledged, and lastMessage is the last of their messages.
func (w *receiptWriter) finishBatch(done, acked []*entry, lastMessage markMessage) {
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

	w.tracker.Finish(w.mark.Mark)
}

// finishSkipped finishes the events that have been skipped because they are at or before the mark. Unless they
// are inferred, they have had their receipts since an earlier session, or since their messages were read back.
func (w *receiptWriter) finishSkipped() error {
	if w.state == inferring {
		delivered, isComplete := w.inference.conclude()
		w.recorder.AddReadBack(w.mark.Mark, delivered...)

		if !isComplete {
			return errUnexplainedRemoval
		}
	}

	w.tracker.Finish(w.mark.Mark)

	return nil
}

// recordReadBack raises the mark past a message that has been read back.
func (w *receiptWriter) recordReadBack(m storedMessage, proof proof, message markMessage) {
	w.mark = w.mark.withEvent(m.systemID, m.event)
	w.mark = w.mark.withMessage(message)

	if w.state == inferring {
		w.inference.addSurvivor(survivor{Event: m.event, proof: proof, removedBefore: m.removed.sinceOurs})

		return
	}

	// A receipt stores the sequences of its events as a range, which must not include a removed message.
	if m.removed.directlyBefore > 0 {
		w.recorder.SkipSequences(m.Sequence - 1)
	}

	if proof == provesDelivery {
		w.recorder.AddReadBack(w.mark.Mark, m.event)
	} else {
		w.recorder.AddMark(w.mark.Mark)
	}
}

// applyCheck revises the mark after a check that has found no loss.
func (w *receiptWriter) applyCheck(check markCheck) {
	revised, revision := w.mark.revisedBy(check)
	w.mark = revised

	if revision != notRevised {
		w.recordMark()
	}
}

// recordMark writes a receipt without events. During an inference, that is left to finishSkipped.
func (w *receiptWriter) recordMark() {
	if w.state == direct {
		w.recorder.AddMark(w.mark.Mark)
	}
}

// skipSequences makes the next receipt begin after a sequence. It does nothing during an inference, because the
// next receipt then names events whose messages were earlier.
func (w *receiptWriter) skipSequences(last uint64) {
	if w.state == direct {
		w.recorder.SkipSequences(last)
	}
}

// recordIdle takes the status of a stream in which this outbox has published nothing after the mark. It lets a later
// read-back ignore the messages that other publishers have added so far. If this outbox is idle for a week in a
// busy shared stream, the next session would otherwise read them all.
func (w *receiptWriter) recordIdle(status sink.StreamStatus) {
	if w.state == inferring {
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

// beginInference enters the state inferring. If an inference is in progress already, that one continues.
func (w *receiptWriter) beginInference() {
	if w.state == direct {
		w.state = inferring
		w.inference = newInference(w.mark.localPosition())
	}
}

func (w *receiptWriter) isInferring() bool {
	return w.state == inferring
}

// infers reports whether the event at a position may have had a message that was removed before it got a receipt.
func (w *receiptWriter) infers(position decode.Position) bool {
	return w.state == inferring && position.Compare(w.inference.after) > 0
}

// addSkipped takes a skipped event for which infers is true.
func (w *receiptWriter) addSkipped(event skippedEvent) {
	w.inference.addSkipped(event)
}

// endInference enters the state direct. finishSkipped must have succeeded for all events up to the mark.
func (w *receiptWriter) endInference() {
	w.state = direct
	w.inference = inference{}
}

// waitForCapacity blocks while too many receipts are waiting to be stored.
func (w *receiptWriter) waitForCapacity(ctx context.Context) error {
	return w.recorder.WaitForCapacity(ctx)
}

// waitUntilStored blocks until the receipts that have been written so far are stored.
func (w *receiptWriter) waitUntilStored(ctx context.Context) error {
	return w.recorder.Sync(ctx)
}
