package forwarder

import (
	"context"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// readBack catches up with messages that the stream has stored without this session knowing. It
// reports whether the message with the stream's last sequence has been removed.
//
// Say that a leader publishes the sequences 51 to 53, and crashes before it writes their receipt, the
// record of their delivery in PostgreSQL. The next leader's high-water mark, the newest message that it
// knows of, is then 50. It reads 51 to 53 back, adds receipts for them, and raises the mark to 53, so
// that their events are not published again.
func (v *streamView) readBack(ctx context.Context, status sink.StreamStatus) (isLastRemoved bool, err error) {
	nextSequence := ledger.ScanStart(ctx, v.stream, status, v.mark.Sequence, v.end.idleAt)
	isAnyEarlierRemoved := false

	var page []storedMessage

	err = v.stream.Scan(ctx, nextSequence, status.LastSequence, func(m *stream.MessageInfo) error {
		isPreviousRemoved := m.Sequence != nextSequence
		isAnyEarlierRemoved = isAnyEarlierRemoved || isPreviousRemoved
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
		page = append(page, storedMessage{
			MessageInfo: m, systemID: systemID, event: event,
			isAnyEarlierRemoved: isAnyEarlierRemoved, isPreviousRemoved: isPreviousRemoved,
		})

		if len(page) < readBackPageSize {
			return nil
		}

		full := page
		page = nil

		return v.recordPage(ctx, full)
	})
	if err != nil {
		return false, err
	}

	isLastRemoved = nextSequence <= status.LastSequence

	return isLastRemoved, v.recordPage(ctx, page)
}

// readBackPageSize is the number of messages that are examined together.
const readBackPageSize = 1000

// storedMessage is a message of this source that has been read back.
type storedMessage struct {
	*stream.MessageInfo

	systemID string
	event    ledger.Event

	// Consumers of a work queue remove messages. If the scan begins at 51 and finds only 52 and 53, then
	// isAnyEarlierRemoved is true for both, and isPreviousRemoved only for 52.
	isAnyEarlierRemoved bool
	isPreviousRemoved   bool

	// isOrphaned is set by [orphanFinder.flagAndRecord] if a failover has destroyed the transaction.
	isOrphaned bool
}

// recordPage raises the mark past a page of messages, and gives a receipt to those that prove a delivery.
func (v *streamView) recordPage(ctx context.Context, page []storedMessage) error {
	if err := v.orphans.flagAndRecord(ctx, page); err != nil {
		return err
	}

	for _, m := range page {
		// The removed messages may have been ours, and cannot be read back. Their events are
		// identified when the slot or the restorer supplies them again; see [inference].
		if !v.inference.isActive && m.isAnyEarlierRemoved && v.arrivesAgain(m) {
			v.inference = inference{isActive: true, after: v.mark.localPosition()}
		}

		if v.isFromOtherLeader(m) {
			v.isOvertaken = true
		}

		v.raiseMarkAndAddReceipt(m)
	}

	return v.receipts.WaitForCapacity(ctx)
}

// raiseMarkAndAddReceipt records one message. An active inference takes over its receipt.
func (v *streamView) raiseMarkAndAddReceipt(m storedMessage) {
	// provesDelivery compares the message with the mark, so the mark is raised afterwards.
	var delivered []ledger.Event
	if v.provesDelivery(m) {
		delivered = append(delivered, m.event)
	}

	v.mark.raiseToEvent(m.systemID, m.event)
	v.mark.raiseToMessage(m.Sequence, m.MessageID, v.server.id, m.StoredAt)

	if v.inference.isActive {
		v.inference.readBack = append(v.inference.readBack, delivered...)
		return
	}

	// A receipt stores the sequences of its events as a range, which must not include a removed message.
	if m.isPreviousRemoved {
		v.receipts.PassSequences(m.Sequence - 1)
	}

	v.receipts.Add(v.mark.Mark, delivered...)
}

// isFromOtherLeader reports whether a message follows the mark, although this session has not sent it.
// Having sent later events proves nothing: another leader may have put a replayed row before them.
func (v *streamView) isFromOtherLeader(m storedMessage) bool {
	return v.mark.precedes(m.event.Position) && !v.window.hasSent(m.event.Position)
}

// arrivesAgain reports whether the event of a message has yet to reach the publisher, either from the
// slot or because it is owed, that is, due to be published from the table. Say that the message is at
// LSN 200, and that the slot has been recreated at 300. Neither its event nor the earlier ones will
// arrive, so an inference would have nothing to collect.
func (v *streamView) arrivesAgain(m storedMessage) bool {
	position := m.event.Position
	isOwed := v.mark.precedes(position) && position.Compare(v.lastOwed) <= 0
	isAheadOfWindow := position.Compare(v.window.nextPosition) >= 0

	return m.systemID == v.origin.SystemID && (isOwed || isAheadOfWindow)
}

// provesDelivery reports whether a message belongs to the row that has its event ID now.
//
// A message with a UUID does, unless a failover has destroyed its transaction. The ID 42, however, may
// have been issued again, as in a table that was set up anew. Such an ID counts only in a message of
// this cluster that follows the mark.
func (v *streamView) provesDelivery(m storedMessage) bool {
	followsMark := m.systemID == v.origin.SystemID && v.mark.precedes(m.event.Position)

	return !m.isOrphaned && (m.HasUUID() || followsMark)
}
