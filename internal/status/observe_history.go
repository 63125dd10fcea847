package status

import (
	"slices"
	"time"

	"github.com/jackc/pglogrepl"
)

// One observation cannot tell a slow slot from one that stands still. This file has what an
// [Observer] remembers from one to the next.

// history is what earlier observations have shown.
type history struct {
	// walEnds has the end of the WAL at each observation of the last 8 seconds (unattendedLag), oldest first.
	// On a busy server the slot is always behind the present end, but it keeps up if it has reached one of these.
	walEnds []walEnd

	position position

	// senderPID is the last WAL sender that held the slot. restarts counts its changes since delivery last moved.
	// One that keeps dying in the same large transaction looks busy in every observation, yet gets nowhere.
	senderPID int32
	restarts  int

	// movedAt is the last observation that showed progress, or nothing to do. Until there is one, it is an estimate.
	// [Observer.measureMotion] maintains it.
	movedAt time.Time
}

type walEnd struct {
	lsn pglogrepl.LSN
	at  time.Time
}

// position has everything that changes while delivery makes progress.
type position struct {
	// processedLSN usually suffices, but stands still within a large transaction.
	processedLSN pglogrepl.LSN

	// owedEvents falls while events are published from the table rather than from the slot.
	owedEvents int64

	// lastSequence rises even while receipts cannot be written.
	lastSequence uint64

	// lastReceipt rises even on a work queue, whose messages may be consumed before an observation sees them.
	lastReceipt int64
}

// record adds an observation, and reports whether the position has changed since the previous one.
func (h *history) record(s *Snapshot) (hasMoved bool) {
	h.walEnds = slices.DeleteFunc(h.walEnds, func(end walEnd) bool { return s.At.Sub(end.at) > unattendedLag })
	h.walEnds = append(h.walEnds, walEnd{lsn: s.Activity.FlushedLSN, at: s.At})

	previous := h.position
	h.position.processedLSN = s.Activity.Slot.ProcessedLSN()

	if s.LastEvent != nil {
		h.position.lastSequence = s.LastEvent.Sequence
	}
	if s.Ledger != nil {
		h.position.owedEvents = s.owedEvents()
		h.position.lastReceipt = s.Ledger.NewestNumber
	}

	// Only a fall in the owed events is progress. A rise, as from a new replay, must compare as
	// equal.
	previous.owedEvents = max(previous.owedEvents, h.position.owedEvents)

	return previous.processedLSN != 0 && previous != h.position
}

// recordSender adds the WAL sender of an observation, and returns the restarts since delivery last moved.
func (h *history) recordSender(s *Snapshot, isMoving bool) (restarts int) {
	if pid := orZero(s.Activity.Slot.ActivePID); pid != 0 && pid != h.senderPID {
		if h.senderPID != 0 {
			h.restarts++
		}

		h.senderPID = pid
	}

	if isMoving {
		h.restarts = 0
	}

	return h.restarts
}

// recordFailure adds an observation that could not read the slot, and returns the time since the last
// progress. If none has read the slot yet, that counts from the first.
func (h *history) recordFailure(now time.Time) time.Duration {
	if h.movedAt.IsZero() {
		h.movedAt = now
	}

	return now.Sub(h.movedAt)
}

// hasProcessedSince reports whether the slot has reached an end that the WAL had at or after a time.
func (h *history) hasProcessedSince(at time.Time) bool {
	return slices.ContainsFunc(h.walEnds, func(end walEnd) bool {
		return !end.at.Before(at) && end.lsn <= h.position.processedLSN
	})
}
