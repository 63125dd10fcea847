package forwarder

import (
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/decode"
)

// window contains the next events in commit order, and tracks how far the slot may advance.
//
// An event leaves in two steps: remove frees its memory, and finish allows the slot to pass it. They
// are separate for fast-forwarding, which may have to remove many windows full of events before it
// reaches the high-water mark and can finish the first.
type window struct {
	// entries are ordered by position. None precedes nextPosition.
	entries      []*entry
	nextPosition decode.Position

	// receivedLSN is the commit LSN of the newest event added.
	receivedLSN pglogrepl.LSN

	// endLSN is an LSN before which every event has been added.
	endLSN pglogrepl.LSN

	// readErr, if not nil, is why no further event will be added.
	readErr error

	// deadLetters contains the events that became dead letters in an earlier session.
	deadLetters map[decode.Position]bool

	holds *holds

	// settledLSN is zero unless the slot is stale; see omitSettled.
	settledLSN pglogrepl.LSN

	capacity int
	queue    *queue
	tracker  *checkpoint.Tracker
}

// newWindow returns a window that starts at the slot's confirmed position.
func newWindow(queue *queue, capacity int, start decode.Position) *window {
	return &window{
		nextPosition: start,
		holds:        newHolds(nil),
		capacity:     capacity,
		queue:        queue,
		tracker:      checkpoint.New(start.CommitLSN),
	}
}

// omitDeadLetters names the events that an earlier session has stored as dead letters, so that they
// are omitted when the slot resends them. storedLSN is at or after the commit of those dead letters.
// The slot is held until it can advance that far, for the reason given in
// [deadLetterWriter.write].
func (w *window) omitDeadLetters(positions map[decode.Position]bool, storedLSN pglogrepl.LSN) {
	if len(positions) > 0 {
		w.deadLetters = positions
		w.holdSlot(storedLSN)
	}
}

// omitSettled is for a slot that a promoted server has kept from earlier times. Say that it is at 100, and that
// another slot has begun at 300 since. The row that committed at 200 has then been placed at 299, or given up.
// The ledger has the say on all events before recordedLSN, so only those that it owes at their own positions, as
// after a rollback, are taken from the slot.
func (w *window) omitSettled(recordedLSN pglogrepl.LSN) {
	w.settledLSN = recordedLSN
}

func (w *window) isEmpty() bool {
	return len(w.entries) == 0
}

func (w *window) head() *entry {
	return w.entries[0]
}

// before returns the entries that precede a position.
func (w *window) before(position decode.Position) []*entry {
	n, _ := slices.BinarySearchFunc(w.entries, position, func(e *entry, target decode.Position) int {
		return e.event.Position.Compare(target)
	})

	return w.entries[:n]
}

// hasSent reports whether the window has an event at a position, and its message has been sent.
func (w *window) hasSent(position decode.Position) bool {
	rest := w.entries[len(w.before(position)):]

	return len(rest) > 0 && rest[0].event.Position == position && rest[0].sent
}

// oldestCommitTime returns the zero time if the window is empty.
func (w *window) oldestCommitTime() time.Time {
	if w.isEmpty() {
		return time.Time{}
	}

	return w.head().event.CommitTime
}

// incoming returns the queued changes. Each one received must be passed to add.
func (w *window) incoming() <-chan change {
	return w.queue.changes
}

// fill adds queued changes until the window is full. It does not block.
func (w *window) fill() {
	for len(w.incoming()) > 0 && len(w.entries) < w.capacity {
		w.add(<-w.incoming())
	}
}

func (w *window) add(c change) {
	if c.readErr != nil {
		w.readErr = c.readErr

		return
	}

	if c.holds != nil {
		w.holds = c.holds

		return
	}

	e := c.entry
	if e == nil {
		w.endLSN = max(w.endLSN, c.endLSN)
		w.tracker.End(c.endLSN)

		return
	}

	// If the slot starts at 300, a request can be placed at 299. Should its acknowledgement be lost, the
	// mark at 299 must not seem to precede the window, or the event would be published again.
	if e.owed && e.event.Position.Compare(w.nextPosition) < 0 {
		w.nextPosition = e.event.Position
	}

	e.hasDeadLetter = w.deadLetters[e.event.Position]
	e.isSettled = !e.owed && e.event.Position.CommitLSN < w.settledLSN

	// An earlier session has found that this release fails here.
	if e.hasDeadLetter && e.isReleased() {
		w.holds.add(e)
	}

	w.tracker.Event()
	w.entries = append(w.entries, e)
	w.receivedLSN = e.event.Position.CommitLSN
}

// remove drops the first n entries, which must not be used afterwards. n must be positive.
func (w *window) remove(n int) {
	w.continueAfter(w.entries[n-1].event.Position)

	for _, e := range w.entries[:n] {
		w.queue.release(e)
	}

	clear(w.entries[:n])
	w.entries = w.entries[n:]
}

// continueAfter makes the window expect the first event after a position.
func (w *window) continueAfter(position decode.Position) {
	w.nextPosition = position
	w.nextPosition.Ordinal++
}

// finish allows the slot to pass the n oldest unfinished events.
func (w *window) finish(n int) {
	w.tracker.Finish(n)
}

// holdSlot keeps the slot in place until it can advance to lsn or beyond, or the standby servers have lsn.
func (w *window) holdSlot(lsn pglogrepl.LSN) {
	w.tracker.Hold(lsn)
}

// releaseSlot lifts the calls of holdSlot up to an LSN that a failover would keep.
func (w *window) releaseSlot(durableLSN pglogrepl.LSN) {
	w.tracker.Replicated(durableLSN)
}

// isUnpublishable reports whether an entry is known to be poison or held, and has yet to be stored as such.
func (w *window) isUnpublishable(e *entry) bool {
	return !e.isOmitted() && (e.poison != nil || w.holds.blocks(e))
}

// confirmableLSN returns an LSN before which all events are finished.
func (w *window) confirmableLSN() pglogrepl.LSN {
	return w.tracker.ConfirmableLSN()
}
