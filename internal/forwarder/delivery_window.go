package forwarder

import (
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/checkpoint"
	"github.com/outbox-cdc/outbox-cdc/decode"
)

// window buffers the events that the publisher has taken from the queue, and has yet to deal with.
// They are ordered by position, an event's place in commit order. Its tracker computes how far the
// replication slot may advance. Only the publisher's goroutine uses it.
//
// An event leaves in two steps: remove frees its memory, and tracker.Finish allows the slot to pass
// it. The steps are separate because the slot resends published events after a restart. The publisher
// may have to remove many windows full of them before it can verify that the stream has them.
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

	// holds has the aggregates that dead letters block.
	holds *holds

	// supersededLSN is zero unless the slot predates a failover, and may be outdated. Say that a
	// promoted server has kept a slot at 100, although a replacement began at 300. The row that
	// committed at 200 has then been published from the table, or given up. Events before supersededLSN
	// are therefore skipped unless they are owed, that is, listed in PostgreSQL as still to be
	// published.
	supersededLSN pglogrepl.LSN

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
// The slot waits until it can advance that far, so that a failover which loses a dead letter still
// resends its event.
func (w *window) omitDeadLetters(positions map[decode.Position]bool, storedLSN pglogrepl.LSN) {
	if len(positions) > 0 {
		w.deadLetters = positions
		w.tracker.Hold(storedLSN)
	}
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

// fill adds queued changes until the window is full. It does not block.
func (w *window) fill() {
	for len(w.queue.changes) > 0 && len(w.entries) < w.capacity {
		w.add(<-w.queue.changes)
	}
}

// add applies one change from the queue. It flags an event that an earlier session has dealt with.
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

	// If the slot starts at 300, a replayed event can have position 299. The window has to begin there.
	// Otherwise, after a lost acknowledgement, the stream's newest event would seem to precede the
	// window, and the publisher would send it again.
	if e.owed && e.event.Position.Compare(w.nextPosition) < 0 {
		w.nextPosition = e.event.Position
	}

	e.hasDeadLetter = w.deadLetters[e.event.Position]
	e.isSuperseded = !e.owed && e.event.Position.CommitLSN < w.supersededLSN

	// An earlier session has retried this dead letter and failed, so its aggregate stays blocked.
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
		w.queue.free(e)
	}

	clear(w.entries[:n])
	w.entries = w.entries[n:]
}

// continueAfter makes the window expect the first event after a position.
func (w *window) continueAfter(position decode.Position) {
	w.nextPosition = position
	w.nextPosition.Ordinal++
}

// isUnpublishable reports whether an entry has yet to be stored as a dead letter, because it is known
// to be invalid or has to wait for an earlier dead letter of its aggregate.
func (w *window) isUnpublishable(e *entry) bool {
	return !e.isOmitted() && (e.poison != nil || w.holds.blocks(e))
}
