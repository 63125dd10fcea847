package forwarder

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// fastForward removes the events up to the high-water mark from the window. They are finished only
// once the event at the mark has arrived with the same ID, which proves that the stream was filled
// from this database.
func (p *publisher) fastForward(ctx context.Context) (reachedMark bool, err error) {
	beforeMark := p.window.before(p.mark.Position)

	if err := p.restoreDeadLetters(ctx, beforeMark); err != nil {
		return false, err
	}

	for range beforeMark {
		p.passHead()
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
			p.passHead()
		}
	case !reachedMark:
		return false, nil
	default:
		if err := p.origin.validateEventAtMark(p.window.head(), p.mark.Mark); err != nil {
			return false, err
		}

		p.passHead()
	}

	p.finishPassed()

	alreadyStored := 0
	if reachedMark {
		alreadyStored = p.passed.unlogged
		p.passed.inference = nil
		p.logAlreadyStored()
	}

	p.retry.reset()
	p.observer.state.enterStreamingUnlessFailed(p.stream.Mode(p.end.expectedSequence()), alreadyStored)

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

// lacksEventAtMark reports whether the slot has passed the mark without sending its event. The events that
// were passed so far are then those of another database. Waiting for the next one would look healthy.
func (p *publisher) lacksEventAtMark() bool {
	isExpected := p.phase == fastForwarding && !p.isMarkOwed() && !p.origin.lostInFailover(p.mark.Position)

	return isExpected && p.window.isEmpty() && p.window.endLSN > p.mark.Position.CommitLSN
}

func (p *publisher) passHead() {
	p.passed.add(p.window.head())
	p.observer.republishing.countFinished(p.log, p.window.entries[:1])
	p.window.remove(1)
}

func (p *publisher) finishPassed() {
	if inferred := p.passed.inference; inferred != nil {
		p.receipts.Add(p.mark.Mark, inferred.take()...)
	} else if p.passed.hasOwed {
		// Any new receipt replaces the owed ones that the mark has passed.
		p.receipts.Add(p.mark.Mark)
	}

	count := p.passed.count
	if count == 0 {
		return
	}

	p.passed.unlogged += count
	p.observer.countAlreadyStored(count)

	p.window.finish(count)
	p.passed.count = 0
	p.passed.hasOwed = false
	p.reportProgress()
}

// logAlreadyStored logs one total for events that may have been finished in many steps.
func (p *publisher) logAlreadyStored() {
	if p.passed.unlogged > 0 {
		p.log.Info("fast-forwarded past events that are already in the stream", "events_already_stored", p.passed.unlogged)
		p.passed.unlogged = 0
	}
}

// passedEvents are the events that have left the window while fast-forwarding and are not yet finished.
// They are retained if the publisher has to synchronize in between.
type passedEvents struct {
	count   int
	hasOwed bool

	// unlogged is the number of finished events that logAlreadyStored has yet to report.
	unlogged int

	// inference is nil unless some of the events need a receipt.
	inference *inference
}

// inference collects events that are known to have been stored although they cannot be read back.
//
// On a work queue, for example, a message may be consumed before its receipt is written. A later
// message that is still there proves that it was stored, and the reader supplies the event again.
// This is the only case in which passing an event yields a receipt: in general, an event before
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
func (s *passedEvents) inferReceiptsAfter(position decode.Position) {
	if s.inference == nil {
		s.inference = &inference{after: position}
	}
}

func (s *passedEvents) add(e *entry) {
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
