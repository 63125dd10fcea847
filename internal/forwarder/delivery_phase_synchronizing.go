package forwarder

import (
	"context"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// The publisher knows the stream only up to its last acknowledgement or, at the start of a session, up to
// the newest receipt. The stream can differ from that in both directions. With the mark at sequence 50:
//
//   - If the stream ends at 53, an acknowledgement or a receipt was lost. The publisher reads 51 to 53
//     back, records receipts for them, and raises the mark.
//   - If it ends at 47, it has been rolled back. The session ends, and the next one restores 48 to 50.

// readBackPageSize is the number of messages that are examined together.
const readBackPageSize = 1000

// refreshMark updates the high-water mark by reading back the messages whose
// acknowledgement or receipt was lost.
func (p *publisher) refreshMark(ctx context.Context) error {
	status, err := p.checkStream(ctx)
	if err != nil {
		return err
	}

	endsInHole, err := p.readBack(ctx, status)
	if err != nil {
		return err
	}

	p.end.applyStatus(status, p.mark.Sequence, endsInHole)
	p.orphans.report(ctx, p.observer)

	// The next receipt begins after the end of the stream, unless it is to name inferred events, whose
	// messages were earlier.
	if p.passed.inference == nil {
		p.receipts.PassSequences(status.LastSequence)
	}

	return nil
}

// checkStream verifies that the stream accepts events and has not lost the high-water mark.
func (p *publisher) checkStream(ctx context.Context) (sink.StreamStatus, error) {
	status, err := p.stream.Check(ctx)
	if err != nil {
		return status, err
	}

	p.batcher.setDuplicateWindow(status.DuplicateWindow)

	// The ID is read before the message, so a message is never ascribed to a later process than its own.
	server := streamServer{time: status.ServerTime, checkedAt: time.Now()}
	if server.id, err = ledger.ServerAtRisk(ctx, p.stream, status); err != nil {
		return status, err
	}

	fate, err := ledger.FateOf(ctx, p.stream, status, p.mark.Mark)
	if err != nil {
		return status, err
	}
	if fate.IsLoss() {
		return status, ledger.ErrRolledBack
	}

	p.server = server

	// A restore gives the stream a new creation time. Unless a receipt records that, a later purge would make it look
	// like one that has never had the message.
	isRestored := p.mark.Sequence > 0 && !p.mark.IsOfStream(status)
	p.mark.StreamCreatedAt = status.CreatedAt

	// Say that an operator has purged the mark's message. An empty receipt records that this check has seen
	// it gone, or else a later restart of the server would make that look like a power failure. During an
	// inference, no receipt may record the mark yet.
	if p.passed.inference == nil && (p.mark.reviseServer(fate, server) || isRestored) {
		p.receipts.Add(p.mark.Mark)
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
func (p *publisher) readBack(ctx context.Context, status sink.StreamStatus) (endsInHole bool, err error) {
	nextSequence := ledger.ScanStart(ctx, p.stream, status, p.mark.Sequence, p.end.idleAt)
	sawHole := false

	var page []storedMessage

	err = p.stream.Scan(ctx, nextSequence, status.LastSequence, func(m *stream.MessageInfo) error {
		endsHole := m.Sequence != nextSequence
		sawHole = sawHole || endsHole
		nextSequence = m.Sequence + 1

		// In a shared stream, the message may be another publisher's.
		systemID, sourceName, _ := strings.Cut(m.Source, "/")
		if sourceName != p.origin.outbox.Source {
			return nil
		}

		position, err := p.origin.validateMessage(m, systemID, p.window.receivedLSN)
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

		return p.recordStored(ctx, full)
	})
	if err != nil {
		return false, err
	}

	endsInHole = nextSequence <= status.LastSequence

	return endsInHole, p.recordStored(ctx, page)
}

// recordStored raises the mark past a page of messages, and gives a receipt to those that prove a delivery.
func (p *publisher) recordStored(ctx context.Context, page []storedMessage) error {
	if err := p.orphans.record(ctx, page); err != nil {
		return err
	}

	for _, m := range page {
		// The removed messages may have been ours, and cannot be read back. Their events are
		// identified when the slot or the restorer supplies them again; see [inference].
		if m.followsHole && p.arrivesAgain(m) {
			p.passed.inferReceiptsAfter(p.mark.localPosition())
		}

		var proven []ledger.Event
		if p.provesDelivery(m) {
			proven = append(proven, m.event)
		}

		// The position need not be beyond this session's. A successor may have placed the same row at an earlier one.
		if position := m.event.Position; p.mark.precedes(position) && !p.window.hasSent(position) {
			p.isOvertaken = true
		}

		p.mark.raiseToEvent(m.systemID, m.event)
		p.mark.raiseToMessage(m.Sequence, m.MessageID, p.server.id, m.StoredAt)

		if inferred := p.passed.inference; inferred != nil {
			inferred.readBack = append(inferred.readBack, proven...)
			continue
		}

		// The range of a receipt tells the sequences of its events, so it must not include a hole.
		if m.endsHole {
			p.receipts.PassSequences(m.Sequence - 1)
		}

		p.receipts.Add(p.mark.Mark, proven...)
	}

	return p.receipts.WaitForCapacity(ctx)
}

// arrivesAgain reports whether the event of a message has yet to pass through the window, from the
// slot or as an owed event. Say that the message is at 200, and that the slot has been recreated at
// 300. Neither its event nor those before it will arrive, so an inference would have nothing to
// collect.
func (p *publisher) arrivesAgain(m storedMessage) bool {
	position := m.event.Position
	isOwed := p.mark.precedes(position) && position.Compare(p.lastOwed) <= 0
	isAheadOfWindow := position.Compare(p.window.nextPosition) >= 0

	return m.systemID == p.origin.SystemID && (isOwed || isAheadOfWindow)
}

// provesDelivery reports whether a message belongs to the row that has its event ID now.
//
// A UUID always does, unless the message is an orphan. The ID 42, however, may have been issued again, as in
// a table that was set up anew. It counts only in a message of this cluster that follows the mark.
func (p *publisher) provesDelivery(m storedMessage) bool {
	followsMark := m.systemID == p.origin.SystemID && p.mark.precedes(m.event.Position)

	return !m.isOrphaned && (m.HasUUID() || followsMark)
}

// recordIdle lets a later readBack ignore the messages that other publishers have added so far. If this
// outbox is idle for a week in a busy shared stream, the next session would otherwise read them all.
func (p *publisher) recordIdle(status sink.StreamStatus) {
	p.end.idleAt = status.ServerTime

	recordedSequence := max(p.mark.Sequence, p.end.idleSequence)
	if status.LastSequence > recordedSequence+ledger.CheapScan {
		p.end.idleSequence = status.LastSequence
		p.receipts.AddIdle(p.mark.Mark, p.end.idleAt)
	}
}
