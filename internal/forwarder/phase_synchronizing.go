package forwarder

import (
	"context"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// refreshMark updates the high-water mark by reading back the messages whose
// acknowledgement or receipt was lost.
func (p *publisher) refreshMark(ctx context.Context) error {
	status, err := p.checkStream(ctx)
	if err != nil {
		return err
	}

	p.mark.StreamCreatedAt = status.CreatedAt

	if err := p.readBack(ctx, status); err != nil {
		return err
	}

	p.end.applyStatus(status, p.mark.Sequence)
	p.logOrphans()

	return nil
}

// orphanedEvents are events in the stream whose transactions were lost in a failover. Their receipts
// were committed later and are lost too, so readBack encounters them. The exception is a promotion
// so quick that the previous session wrote its last receipt to the new primary.
type orphanedEvents struct {
	count       int
	first, last receipt.Event
}

func (o *orphanedEvents) add(event receipt.Event) {
	if o.count == 0 {
		o.first = event
	}

	o.last = event
	o.count++
}

func (p *publisher) logOrphans() {
	if p.orphans.count == 0 {
		return
	}

	p.log.Warn("the stream contains events that this server lost in a failover",
		"events", p.orphans.count,
		"first_event_id", p.orphans.first.ID,
		"first_position", p.orphans.first.Position.String(),
		"last_event_id", p.orphans.last.ID,
		"last_position", p.orphans.last.Position.String(),
		"effect", "consumers receive events whose transactions no longer exist")

	p.observer.countOrphaned(p.orphans.count)
	p.orphans = orphanedEvents{}
}

// checkStream verifies that the stream accepts events and still contains the high-water mark.
func (p *publisher) checkStream(ctx context.Context) (sink.StreamStatus, error) {
	status, err := p.stream.Check(ctx)
	if err != nil {
		return status, err
	}

	p.batcher.setDuplicateWindow(status.DuplicateWindow)

	agrees, err := receipt.Agrees(ctx, p.stream, status, p.mark.Mark)
	if err != nil {
		return status, err
	}
	if !agrees {
		return status, receipt.ErrRolledBack
	}

	return status, nil
}

// readBack raises the mark to each later message of this source, and adds it to the receipts.
func (p *publisher) readBack(ctx context.Context, status sink.StreamStatus) error {
	nextSequence := receipt.ScanStart(ctx, p.stream, status, p.mark.Sequence, p.end.idleAt)
	sawHole := false

	return p.stream.Scan(ctx, nextSequence, status.LastSequence, func(m *jsadmin.MessageInfo) error {
		sawHole = sawHole || m.Sequence != nextSequence
		nextSequence = m.Sequence + 1

		systemID, sourceName, _ := strings.Cut(m.Source, "/")
		if sourceName != p.origin.sourceName {
			return nil
		}

		position, err := p.origin.validateMessage(m, systemID, p.window.receivedLSN)
		if err != nil {
			return err
		}

		// The deleted messages may have been ours. If so, only the slot can name their events.
		slotResendsIt := systemID == p.origin.SystemID && position.Compare(p.window.nextPosition) >= 0
		if sawHole && slotResendsIt {
			p.skipped.inferReceiptsAfter(p.mark.localPosition())
		}

		event := receipt.Event{ID: m.EventID, Position: position, Republished: m.Republished}
		if systemID == p.origin.SystemID && p.origin.lostInFailover(position) {
			p.orphans.add(event)
		}

		p.mark.raiseToEvent(systemID, event)
		p.mark.raiseToMessage(m.Sequence, m.MessageID)

		if p.skipped.inference == nil {
			p.receipts.Add(p.mark.Mark, event)
		}

		return p.receipts.WaitForCapacity(ctx)
	})
}

// recordIdle lets a later readBack skip the messages that other publishers have added so far.
func (p *publisher) recordIdle(status sink.StreamStatus) {
	p.end.idleAt = status.ServerTime

	recordedSequence := max(p.mark.Sequence, p.end.idleSequence)
	if status.LastSequence > recordedSequence+receipt.CheapScan {
		p.end.idleSequence = status.LastSequence
		p.receipts.AddIdle(p.mark.Mark, p.end.idleAt)
	}
}
