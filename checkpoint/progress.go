package checkpoint

import (
	"github.com/jackc/pglogrepl"
)

// progress computes the finished LSN from counts of events and the LSNs between them. It depends on nothing else.
//
// If a transaction with two events ends at 200, and one with a single event at 300:
//
//	addEvent, addEvent, addBoundary(200), addEvent, addBoundary(300)
//	finishUpTo(1)  // unchanged: the first transaction has another event
//	finishUpTo(2)  // 200
//	finishUpTo(3)  // 300
type progress struct {
	// Events are numbered from 1, and are finished in that order, so two counters describe them all.
	// Invariant: finished <= added.
	added    uint64
	finished uint64

	// boundaries lists the boundaries that recompute has yet to take, oldest first.
	// Invariant: precedingEvents is strictly increasing.
	boundaries []boundary

	barrier deadLetterBarrier
}

// boundary is an LSN between two transactions.
type boundary struct {
	lsn pglogrepl.LSN

	// precedingEvents is the number of events that were added before it.
	precedingEvents uint64
}

// addEvent returns the number of the new event.
func (p *progress) addEvent() uint64 {
	p.added++

	return p.added
}

func (p *progress) addBoundary(lsn pglogrepl.LSN) {
	// Boundaries with no event between them are merged, so the list never outgrows the events in flight.
	if last := len(p.boundaries) - 1; last >= 0 && p.boundaries[last].precedingEvents == p.added {
		p.boundaries[last].lsn = max(p.boundaries[last].lsn, lsn)
	} else {
		p.boundaries = append(p.boundaries, boundary{lsn: lsn, precedingEvents: p.added})
	}
}

// finishUpTo finishes the events up to a number. deadLetterLSN is at or after the commits of their dead
// letters, or zero if they have none.
func (p *progress) finishUpTo(number uint64, deadLetterLSN pglogrepl.LSN) {
	p.finished = number
	p.barrier.addDeadLetter(deadLetterLSN)
}

// recompute returns the new finished LSN. durableLSN is how much WAL survives a failover.
func (p *progress) recompute(durableLSN pglogrepl.LSN) pglogrepl.LSN {
	for len(p.boundaries) > 0 && p.boundaries[0].precedingEvents <= p.finished {
		p.barrier.addBoundary(p.boundaries[0].lsn)
		p.boundaries = p.boundaries[1:]
	}

	p.barrier.setDurableLSN(durableLSN)

	return p.finishedLSN()
}

func (p *progress) finishedLSN() pglogrepl.LSN {
	return p.barrier.passedLSN
}

// deadLetterBarrier keeps the slot from passing an event whose dead letter a failover could still lose.
//
// A dead letter commits later than its event. Say that the event ends at 200, and its dead letter at 400. A standby
// server that is promoted at 300, with its copy of the slot at 200, would have neither. So a boundary passes the
// barrier in one of two ways:
//
//   - It is at or after 400. A standby server with that slot position has the dead letter.
//   - It is earlier, and is deferred until the standby servers are known to have 400. Without this, a steady
//     flow of dead letters would stall the slot, because the newest is always ahead of it.
//
// For a slot at 100:
//
//	                    deferred  awaited  passed
//	addDeadLetter(400)                     100
//	addBoundary(200)    200       400      100
//	addDeadLetter(500)  200       400      100
//	addBoundary(300)    200       400      100     dropped, because it would have to wait for 500
//	setDurableLSN(400)                     200
//	addBoundary(500)                       500
//
// The LSNs between two results of the barrier are not safe: 300 is not until 500 is durable. The later
// stages therefore choose among those results, and never compute an LSN; see [Confirmer.takeConfirmable].
type deadLetterBarrier struct {
	// passedLSN is the result.
	// Invariant: it is a boundary or the slot's starting position, and never decreases.
	passedLSN pglogrepl.LSN

	// deadLetterLSN is at or after the commit of the newest dead letter.
	deadLetterLSN pglogrepl.LSN

	// deferredLSN, unless zero, is a boundary that passes once the standby servers have the WAL up to awaitedLSN.
	deferredLSN pglogrepl.LSN
	awaitedLSN  pglogrepl.LSN
}

// addDeadLetter takes an LSN at or after the commit of a dead letter, before the boundaries that follow its event.
func (b *deadLetterBarrier) addDeadLetter(storedLSN pglogrepl.LSN) {
	b.deadLetterLSN = max(b.deadLetterLSN, storedLSN)
}

// addBoundary takes a boundary before which every event is finished.
func (b *deadLetterBarrier) addBoundary(lsn pglogrepl.LSN) {
	switch {
	case lsn >= b.deadLetterLSN:
		b.passedLSN = max(b.passedLSN, lsn)

	case b.deferredLSN == 0 || b.awaitedLSN == b.deadLetterLSN:
		b.deferredLSN = max(b.deferredLSN, lsn)
		b.awaitedLSN = b.deadLetterLSN

	default:
		// The boundary is dropped, because it needs a later dead letter than the deferred one. If it replaced that
		// one, the standby servers might never catch up. A later boundary takes the slot past it.
	}
}

// setDurableLSN takes how much WAL survives a failover.
func (b *deadLetterBarrier) setDurableLSN(lsn pglogrepl.LSN) {
	if b.deferredLSN != 0 && b.awaitedLSN <= lsn {
		b.passedLSN = max(b.passedLSN, b.deferredLSN)
		b.deferredLSN = 0
	}
}
