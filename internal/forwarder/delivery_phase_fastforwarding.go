package forwarder

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// skipStored removes the events up to the high-water mark from the window. They are settled only
// once the event at the mark has arrived with the same ID, which proves that the stream was filled
// from this database.
func (p *publisher) skipStored(ctx context.Context) (reachedMark bool, err error) {
	beforeMark := p.window.before(p.mark.Position)

	if err := p.restoreDeadLetters(ctx, beforeMark); err != nil {
		return false, err
	}

	for range beforeMark {
		p.skipHead()
	}

	reachedMark = !p.window.isEmpty()

	switch {
	case p.origin.lostInFailover(p.mark.Position):
		// The event at the mark will never arrive, so there is no proof to wait for.
	case p.isMarkOwed():
		// Its event arrives only if it is still owed, and proves nothing then.
		if reachedMark = reachedMark || p.hasPassedOwedMark(); !reachedMark {
			return false, nil
		}

		if !p.window.isEmpty() && p.window.head().event.Position == p.mark.Position {
			p.skipHead()
		}
	case !reachedMark:
		return false, nil
	default:
		if err := p.origin.validateEventAtMark(p.window.head(), p.mark.Mark); err != nil {
			return false, err
		}

		p.skipHead()
	}

	p.settleSkipped()

	alreadyStored := 0
	if reachedMark {
		alreadyStored = p.skipped.unlogged
		p.skipped.inference = nil
		p.logSkipped()
	}

	p.retry.reset()
	p.observer.state.enterStreamingAfterSkip(p.stream.Mode(p.end.expectedSequence()), alreadyStored)

	return reachedMark, nil
}

// isMarkOwed reports whether the event at the mark is one that the slot does not send.
func (p *publisher) isMarkOwed() bool {
	return p.mark.Position.IsBetweenCommits() || p.mark.precedes(p.origin.slotPosition())
}

// hasPassedOwedMark reports whether the window has received everything up to such an event.
func (p *publisher) hasPassedOwedMark() bool {
	isReachable := p.isMarkOwed() && !p.origin.lostInFailover(p.mark.Position)

	return isReachable && p.window.endLSN > p.mark.Position.CommitLSN
}

// hasMissedEventAtMark reports whether the slot has passed the mark without sending its event. The events that
// were skipped so far are then those of another database. Waiting for the next one would look healthy.
func (p *publisher) hasMissedEventAtMark() bool {
	isExpected := p.phase == skipping && !p.isMarkOwed() && !p.origin.lostInFailover(p.mark.Position)

	return isExpected && p.window.isEmpty() && p.window.endLSN > p.mark.Position.CommitLSN
}

func (p *publisher) skipHead() {
	p.skipped.add(p.window.head())
	p.observer.republishing.settled(p.log, p.window.entries[:1])
	p.window.remove(1)
}

func (p *publisher) settleSkipped() {
	if inferred := p.skipped.inference; inferred != nil {
		p.receipts.Add(p.mark.Mark, inferred.take()...)
	} else if p.skipped.hasOwed {
		// Any new receipt replaces the owed ones that the mark has passed.
		p.receipts.Add(p.mark.Mark)
	}

	count := p.skipped.count
	if count == 0 {
		return
	}

	p.skipped.unlogged += count
	p.observer.countAlreadyStored(count)

	p.window.settle(count)
	p.skipped.count = 0
	p.skipped.hasOwed = false
	p.reportProgress()
}

// logSkipped logs one total for events that may have been settled in many steps.
func (p *publisher) logSkipped() {
	if p.skipped.unlogged > 0 {
		p.log.Info("skipped events that are already in the stream", "events", p.skipped.unlogged)
		p.skipped.unlogged = 0
	}
}

// skippedEvents are the events that have left the window in phase skipping and are not yet settled.
// They are retained if the publisher has to synchronize in between.
type skippedEvents struct {
	count   int
	hasOwed bool

	// unlogged is the number of settled events that logSkipped has yet to report.
	unlogged int

	// inference is nil unless some of the events need a receipt.
	inference *inference
}

// inference collects events that are known to have been stored although they cannot be read back.
//
// On a work queue, for example, a message may be consumed before its receipt is written. A later
// message that is still there proves that it was stored, and the reader supplies the event again.
// This is the only case in which skipping an event yields a receipt: in general, an event before
// the high-water mark may be part of a gap.
type inference struct {
	after  decode.Position
	events []ledger.Event

	// readBack contains the events whose messages follow the missing ones. Their receipt has to wait,
	// and the reader need not supply them again: the slot may be past them, or their rows deleted.
	readBack []ledger.Event
}

// take removes the events that have been collected so far, and returns each once, in order.
func (i *inference) take() []ledger.Event {
	events := slices.Concat(i.events, i.readBack)
	i.events = nil
	i.readBack = nil

	slices.SortStableFunc(events, func(a, b ledger.Event) int { return a.Position.Compare(b.Position) })

	return slices.CompactFunc(events, func(a, b ledger.Event) bool { return a.Position == b.Position })
}

// inferReceiptsAfter starts an inference, unless one is in progress.
func (s *skippedEvents) inferReceiptsAfter(position decode.Position) {
	if s.inference == nil {
		s.inference = &inference{after: position}
	}
}

func (s *skippedEvents) add(e *entry) {
	s.count++
	s.hasOwed = s.hasOwed || e.owed

	isInferred := s.inference != nil && e.event.Position.Compare(s.inference.after) > 0
	// The slot resends an event whose row is gone, but an earlier leader may have had only the row, and left it out.
	// The incident that says so may have been lost in a failover.
	hadMessage := e.poison == nil && !e.isOmitted() && !e.restored

	if isInferred && hadMessage {
		s.inference.events = append(s.inference.events, e.receiptEvent())
	}
}
