package forwarder

import (
	"context"
)

// stepFastForwarding skips the events that the stream already has: those up to its newest event, the
// high-water mark. At the mark, it enters the state publishing. That can take many calls, because the
// slot may resend more events than the window holds.
//
// The slot resends every event after its confirmed LSN, which lags behind the stream. Suppose that a
// leader has published the events at 100, 200 and 300, and has crashed with only the first confirmed:
//
//	slot sends         200   300   400
//	stream has   100   200   300
//	                          ^ high-water mark
//
// The next leader fast-forwards: it passes 200 and 300 without publishing them, and publishes 400.
//
// It does not let the slot pass 200 until 300 has arrived with the ID that the mark names. If the
// forwarder of a cloned database had filled the stream, this database's event at 200 would never have
// been published, and to confirm it would lose it.
func (p *publisher) stepFastForwarding(ctx context.Context) error {
	beforeMark := p.window.before(p.view.mark.Position)

	if err := p.deadLetters.storeAgainAfterFailover(ctx, beforeMark, &p.view.inference); err != nil {
		return err
	}

	for range beforeMark {
		p.passHead()
	}

	reachedMark, err := p.passMark()
	if err != nil {
		return err
	}

	mustWaitForMark := !reachedMark && p.kindOfMark() != markLostInFailover
	if mustWaitForMark {
		return nil
	}

	p.recordPassed()
	p.finishPassed()

	// The total is known only at the mark.
	alreadyStored := 0
	if reachedMark {
		alreadyStored = p.passed.unlogged
		p.view.inference = inference{isActive: false}
		p.logAlreadyStored()
		p.becomePublishing()
	}

	p.retry.reset()
	p.observer.state.enterStreamingUnlessFailed(p.stream.Mode(p.view.end.expectedSequence()), alreadyStored)

	return nil
}

// markKind says whether the slot sends the event at the high-water mark, and thereby what ends
// fast-forwarding.
type markKind uint8

const (
	// markInSlot is the usual case. The event must arrive, and proves that this database has filled
	// the stream.
	markInSlot markKind = iota

	// markOwed means that the event was owed: it was published from the table, as by a replay or after
	// the stream had lost it. The slot does not send such an event, so it is enough that the reader
	// gets past its position.
	markOwed

	// markLostInFailover means that the event was committed at 300, say, but the promoted server has
	// the old primary's WAL only up to 250. There is no proof to wait for. The events up to 250 are
	// finished as they arrive, and the first event of the new timeline ends the state.
	markLostInFailover
)

func (p *publisher) kindOfMark() markKind {
	switch {
	case p.origin.lostInFailover(p.view.mark.Position):
		return markLostInFailover
	case p.view.mark.Position.IsBetweenCommits(), p.view.mark.precedes(p.origin.slotPosition()):
		return markOwed
	default:
		return markInSlot
	}
}

// passMark reports whether the reader has reached the mark, and passes the event there if it has
// arrived. The window must contain nothing before the mark.
func (p *publisher) passMark() (reachedMark bool, err error) {
	if p.window.isEmpty() {
		return p.hasPassedOwedMark(), nil
	}

	head := p.window.head()

	switch p.kindOfMark() {
	case markInSlot:
		if err := p.origin.validateEventAtMark(head, p.view.mark.Mark); err != nil {
			return false, err
		}

		p.passHead()

	case markOwed:
		if head.event.Position == p.view.mark.Position {
			p.passHead()
		}

	case markLostInFailover:
		// The head is an event of a later timeline, which has yet to be published.
	}

	return true, nil
}

// hasPassedOwedMark reports whether the reader is beyond a mark whose event need not arrive. Say that a
// replay at 299 was the last message, and that the outbox is idle. Only a keepalive at 300 can end
// fast-forwarding then.
func (p *publisher) hasPassedOwedMark() bool {
	return p.kindOfMark() == markOwed && p.hasReadBeyondMark()
}

// isEventAtMarkAbsent reports whether the slot is beyond the mark, and has not sent the event that should
// be there. Another database has then filled the stream. Without this check, the forwarder would wait for
// the next event and report itself healthy.
func (p *publisher) isEventAtMarkAbsent() bool {
	isWaitingForEvent := p.state == fastForwarding && p.kindOfMark() == markInSlot

	return isWaitingForEvent && p.window.isEmpty() && p.hasReadBeyondMark()
}

// hasReadBeyondMark reports whether every event up to the mark has been added to the window.
func (p *publisher) hasReadBeyondMark() bool {
	return p.window.endLSN > p.view.mark.Position.CommitLSN
}

// passHead removes the first event from the window, but does not yet allow the slot to pass it.
func (p *publisher) passHead() {
	head := p.window.head()
	p.window.holds.omitIfStillHeld(head)

	p.passed.count++
	p.passed.hasOwed = p.passed.hasOwed || head.owed

	p.view.inference.add(head)
	p.observer.republishing.logProgress(p.log, p.window.entries[:1])
	p.window.remove(1)
}

// recordPassed adds a receipt, the record of a delivery in PostgreSQL, if the skipped events need
// one. Most have had theirs since an earlier session, or since their messages were read back.
func (p *publisher) recordPassed() {
	switch {
	case p.view.inference.isActive:
		p.receipts.Add(p.view.mark.Mark, p.view.inference.take()...)

	case p.passed.hasOwed:
		// An event stays owed until a receipt records a mark at or after it. An empty receipt will do.
		p.receipts.Add(p.view.mark.Mark)
	}
}

// finishPassed allows the slot to advance beyond the passed events.
func (p *publisher) finishPassed() {
	count := p.passed.count
	if count == 0 {
		return
	}

	p.passed.unlogged += count
	p.observer.counter.countAlreadyStored(count)
	p.observer.failover.countAlreadyStored(count)

	p.window.tracker.Finish(count)
	p.passed.count = 0
	p.passed.hasOwed = false
	p.allowSlotToAdvance()
}

// logAlreadyStored logs one total for events that may have been finished in many steps.
func (p *publisher) logAlreadyStored() {
	if p.passed.unlogged > 0 {
		p.log.Info("passed over events that are already in the stream", "events_already_stored", p.passed.unlogged)
		p.passed.unlogged = 0
	}
}

// passedEvents are the events that have left the window while fast-forwarding, and are not yet
// finished. They are retained if the publisher has to synchronize in between.
type passedEvents struct {
	count int

	// hasOwed means that the ledger still lists at least one of the events as to be published.
	hasOwed bool

	// unlogged is the number of finished events that logAlreadyStored has yet to report.
	unlogged int
}
