package forwarder

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// readBackPageSize is the number of messages that are examined together.
const readBackPageSize = 1000

// refreshMark updates the high-water mark by reading back the messages whose
// acknowledgement or receipt was lost.
func (p *publisher) refreshMark(ctx context.Context) error {
	status, err := p.checkStream(ctx)
	if err != nil {
		return err
	}

	p.mark.StreamCreatedAt = status.CreatedAt

	endsInHole, err := p.readBack(ctx, status)
	if err != nil {
		return err
	}

	p.end.applyStatus(status, p.mark.Sequence, endsInHole)
	p.logOrphans()

	if p.passed.inference == nil {
		p.receipts.SkipSequences(status.LastSequence)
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

	// An empty receipt records what the check has shown, so that a later restart casts no doubt on it.
	if p.passed.inference == nil && p.mark.reviseServer(fate, server) {
		p.receipts.Add(p.mark.Mark)
	}

	return status, nil
}

// storedMessage is a message of this source that has been read back.
type storedMessage struct {
	*stream.MessageInfo

	systemID string
	event    ledger.Event

	// followsHole means that earlier messages after the mark have been removed.
	followsHole bool
	isOrphaned  bool
}

// readBack raises the mark to each later message of this source, and adds it to the receipts. It reports
// whether the message with the stream's last sequence is gone.
func (p *publisher) readBack(ctx context.Context, status sink.StreamStatus) (endsInHole bool, err error) {
	nextSequence := ledger.ScanStart(ctx, p.stream, status, p.mark.Sequence, p.end.idleAt)
	sawHole := false

	var page []storedMessage

	err = p.stream.Scan(ctx, nextSequence, status.LastSequence, func(m *stream.MessageInfo) error {
		sawHole = sawHole || m.Sequence != nextSequence
		nextSequence = m.Sequence + 1

		systemID, sourceName, _ := strings.Cut(m.Source, "/")
		if sourceName != p.origin.outbox.Source {
			return nil
		}

		position, err := p.origin.validateMessage(m, systemID, p.window.receivedLSN)
		if err != nil {
			return err
		}

		event := ledger.Event{ID: m.EventID, Position: position, Republished: m.Republished}
		page = append(page, storedMessage{MessageInfo: m, systemID: systemID, event: event, followsHole: sawHole})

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

	return nextSequence <= status.LastSequence, p.recordStored(ctx, page)
}

func (p *publisher) recordStored(ctx context.Context, page []storedMessage) error {
	if err := p.recordOrphans(ctx, page); err != nil {
		return err
	}

	for _, m := range page {
		// The removed messages may have been ours. If so, only the slot or an owed receipt can name them.
		if m.followsHole && p.arrivesAgain(m) {
			p.passed.inferReceiptsAfter(p.mark.localPosition())
		}

		var proven []ledger.Event
		if p.provesDelivery(m) {
			proven = append(proven, m.event)
		}

		p.mark.raiseToEvent(m.systemID, m.event)
		p.mark.raiseToMessage(m.Sequence, m.MessageID, p.server.id, m.StoredAt)

		if inferred := p.passed.inference; inferred != nil {
			inferred.readBack = append(inferred.readBack, proven...)
		} else {
			p.receipts.Add(p.mark.Mark, proven...)
		}
	}

	return p.receipts.WaitForCapacity(ctx)
}

// arrivesAgain reports whether the event of a message is yet to pass through the window.
func (p *publisher) arrivesAgain(m storedMessage) bool {
	position := m.event.Position
	isOwed := p.mark.precedes(position) && position.Compare(p.lastOwed) <= 0

	return m.systemID == p.origin.SystemID && (isOwed || position.Compare(p.window.nextPosition) >= 0)
}

// provesDelivery reports whether a message belongs to the row that has its event ID now. Unless that is a
// UUID, a message of another cluster or before the mark may stem from a table whose IDs are being issued again.
func (p *publisher) provesDelivery(m storedMessage) bool {
	followsMark := m.systemID == p.origin.SystemID && p.mark.precedes(m.event.Position)

	return !m.isOrphaned && (m.HasUUID() || followsMark)
}

// recordOrphans opens an incident for the messages whose transactions a failover has destroyed, and flags
// them. Their receipts were committed later and are lost too, so readBack encounters all of them.
//
// A message from lost WAL is not orphaned if its ID is a UUID that the table has: it is a copy of an older
// row. Any other ID may have been issued again.
func (p *publisher) recordOrphans(ctx context.Context, page []storedMessage) error {
	var uuids []string

	for i, m := range page {
		page[i].isOrphaned = m.systemID == p.origin.SystemID && p.origin.lostInFailover(m.event.Position)
		if page[i].isOrphaned && m.HasUUID() {
			uuids = append(uuids, m.EventID)
		}
	}

	var hasRow map[string]bool

	if len(uuids) > 0 {
		var err error
		if hasRow, err = p.table.findRows(ctx, uuids); err != nil {
			return err
		}
	}

	var orphans []ledger.Event

	for i, m := range page {
		page[i].isOrphaned = m.isOrphaned && !hasRow[m.EventID]
		if page[i].isOrphaned {
			orphans = append(orphans, m.event)
		}
	}

	if len(orphans) == 0 {
		return nil
	}

	slices.SortFunc(orphans, func(a, b ledger.Event) int { return a.Position.Compare(b.Position) })

	if err := p.incidents.RecordIncident(ctx, ledger.Orphaned, orphans); err != nil {
		return err
	}

	p.orphans.add(orphans)

	return nil
}

// orphanedEvents summarizes for the log the events that recordOrphans has found.
type orphanedEvents struct {
	count       int
	first, last ledger.Event
}

func (o *orphanedEvents) add(events []ledger.Event) {
	if o.count == 0 {
		o.first = events[0]
	}

	o.last = events[len(events)-1]
	o.count += len(events)
}

func (p *publisher) logOrphans() {
	if p.orphans.count == 0 {
		return
	}

	p.log.Error("the stream contains events that this server lost in a failover",
		"code", fault.CodeIncident,
		"events", p.orphans.count,
		"first_event_id", p.orphans.first.ID,
		"first_position", p.orphans.first.Position.String(),
		"last_event_id", p.orphans.last.ID,
		"last_position", p.orphans.last.Position.String(),
		"effect", "consumers receive events whose transactions no longer exist, and a sequence may issue their IDs again",
		"hint", p.observer.hints.command("status"))

	p.observer.failover.countOrphaned(p.orphans.count)
	p.orphans = orphanedEvents{}
}

// recordIdle lets a later readBack ignore the messages that other publishers have added so far.
func (p *publisher) recordIdle(status sink.StreamStatus) {
	p.end.idleAt = status.ServerTime

	recordedSequence := max(p.mark.Sequence, p.end.idleSequence)
	if status.LastSequence > recordedSequence+ledger.CheapScan {
		p.end.idleSequence = status.LastSequence
		p.receipts.AddIdle(p.mark.Mark, p.end.idleAt)
	}
}
