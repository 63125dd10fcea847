package checkpoint

import (
	"github.com/jackc/pglogrepl"
)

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
// The LSNs between two results of the barrier are not safe: if it goes from 100 to 400, then 250 is not. The later
// stages therefore choose among those results, and never compute an LSN; see [Confirmer.nextConfirmable].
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
