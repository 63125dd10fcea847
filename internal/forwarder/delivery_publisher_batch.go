package forwarder

import (
	"context"
	"errors"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// publishBatch publishes one batch from admitted, the leading entries of the window that are ready to
// be sent. It then finishes the entries that are dealt with: they leave the window, and the
// replication slot may advance past them. Not every entry needs a message of its own:
//
//	entry  what it is                                in the batch
//	A      an event from the slot                    yes
//	B      an event that is stored as a dead letter  no: it is omitted
//	C      an event with the same UUID as A          no: it is a duplicate
//	D      an owed event, as from a replay           yes
//	E      an owed event whose row is gone           no: it is omitted
//	F      an event that must become a dead letter   no: the batch ends before it
//
// An owed event is one that the ledger in PostgreSQL lists as still to be published from the table.
//
// The batch is A and D. Once the stream has acknowledged both, A to E are finished. If it
// acknowledges only A, then A to C are finished in spite of the error, and D is the new head of the
// window.
func (p *publisher) publishBatch(ctx, drainCtx context.Context, admitted []*entry) error {
	maxSize := p.stream.MaxBatch(p.view.end.expectedSequence())

	// In the example, batchEnd is the index of F.
	batch, batchEnd := p.batcher.claimBatch(admitted, maxSize, p.window.isUnpublishable)
	if len(batch) == 0 {
		p.finish(batchEnd, 0)
		return nil
	}

	// A batch that waits for the rate limit is not in flight, so it must not delay a shutdown.
	if err := p.batcher.throttle(ctx, batch); err != nil {
		p.batcher.applyResult(batch, sink.Ack{}, err)
		return err
	}

	// The high-water mark, which identifies our newest message, also names the NATS process that has
	// stored it; see [highWaterMark.reviseServer]. The process is noted before sending, so that a
	// message is never ascribed to one that started later.
	serverID := p.view.server.id
	sentAt := p.view.server.now()

	ack, err := p.send(drainCtx, batch)

	// Only the first message of a batch is ever rejected as poison. It becomes the head of the
	// window, so the next call of [publisher.stepPublishing] stores its dead letter.
	if poison, ok := errors.AsType[*sink.Poison](err); ok {
		batch[0].poison = poison
		err = nil
	}

	p.batcher.applyResult(batch, ack, err)
	p.view.end.applyAck(ack)

	if ack.Stored > 0 {
		p.recordSuccess()
		p.view.mark.raiseToMessage(ack.Sequence, ack.MessageID, serverID, sentAt)
		p.recordAck(drainCtx, batch[:ack.Stored], ack)
	}

	// Everything from the first unacknowledged event on stays in the window.
	if ack.Stored < len(batch) {
		batchEnd = slices.Index(p.window.entries, batch[ack.Stored])
	}

	p.finish(batchEnd, ack.Stored)

	return err
}

// send publishes a batch and waits for its acknowledgement, which is valid even with an error.
func (p *publisher) send(ctx context.Context, batch []*entry) (sink.Ack, error) {
	messages := make([]*sink.Message, len(batch))
	for i, e := range batch {
		messages[i] = e.message
	}

	p.observer.counter.beginPublish(len(batch))
	ack, err := p.stream.Publish(ctx, messages, p.view.end.expectedSequence())
	retries := flagSent(batch[:ack.Sent])
	p.observer.counter.endPublish(retries)

	// In a shared stream, no expected sequence guards against a rollback. If the mark is at sequence 50, a
	// batch of 10 should end at 60 or later. If it ends at 55, the stream has either lost messages or
	// discarded duplicates, and only a check can tell which.
	storedNewMessages := ack.Stored > 0 && !ack.Duplicate
	if storedNewMessages && ack.Sequence < p.view.mark.Sequence+uint64(ack.Stored) {
		if _, err := p.view.verifyAndRecordMark(ctx); err != nil {
			return sink.Ack{Sent: ack.Sent}, err
		}
	}

	return ack, err
}

// flagSent marks the entries as sent, and returns how many of them had been sent before.
func flagSent(entries []*entry) (retries int) {
	for _, e := range entries {
		if e.sent {
			retries++
		}

		e.sent = true
	}

	return retries
}

// recordAck raises the high-water mark to the acknowledged events, and adds them to the next receipt,
// which records their delivery in the ledger.
func (p *publisher) recordAck(ctx context.Context, stored []*entry, ack sink.Ack) {
	events := p.eventBuffer[:0]
	for _, e := range stored {
		events = append(events, e.receiptEvent())
	}

	p.eventBuffer = events

	p.view.mark.raiseToEvent(p.origin.SystemID, events[len(events)-1])
	if ack.Duplicate {
		p.receipts.AddDuplicate(p.view.mark.Mark, events[0], ack.Sequence)
	} else {
		p.receipts.Add(p.view.mark.Mark, events...)
	}

	p.observer.counter.countRestored(stored)
	p.observer.acknowledged(ctx, stored, ack)
}

// finish removes the first n entries from the window and allows the slot to pass them. acknowledged
// is how many of them the stream has acknowledged. The others are omitted or duplicates.
func (p *publisher) finish(n, acknowledged int) {
	if n == 0 {
		return
	}

	omitted := 0
	for _, e := range p.window.entries[:n] {
		if e.isOmitted() {
			omitted++
		}

		if position := e.event.Position; e.owed && p.view.mark.precedes(position) {
			p.recordMarkAt(position)
		}
	}

	p.observer.counter.countDuplicates(n - acknowledged - omitted)
	p.observer.republishing.logProgress(p.log, p.window.entries[:n])

	p.window.tracker.Finish(n)
	p.window.remove(n)
	p.allowSlotToAdvance()
}

// recordMarkAt moves the high-water mark past an owed event that is not published, such as E above,
// and records the new mark in a receipt. An event stays owed until a recorded mark has passed it, so
// on an idle outbox E would otherwise remain owed until the next event happens to arrive.
func (p *publisher) recordMarkAt(position decode.Position) {
	p.view.mark.raiseToEvent(p.origin.SystemID, ledger.Event{Position: position})
	p.receipts.Add(p.view.mark.Mark)
}
