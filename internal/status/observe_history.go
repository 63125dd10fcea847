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
	// walEnds has those of the last unattendedLag, oldest first.
	walEnds []walEnd

	position position

	// senderPID is the last WAL sender that held the slot. restarts counts its changes since delivery last moved.
	senderPID int32
	restarts  int

	// movedAt is the last observation that showed progress, or nothing to do. Until there is one, it is an estimate.
	movedAt time.Time
}

type walEnd struct {
	lsn pglogrepl.LSN
	at  time.Time
}

// position has everything that changes while delivery makes progress.
type position struct {
	confirmedLSN pglogrepl.LSN
	owedEvents   int64

	// A stream that removes consumed messages may never show a last one, and receipts may be failing.
	lastSequence uint64
	lastReceipt  int64
}

// record adds an observation, and reports whether the position has changed since the previous one.
func (h *history) record(s *Snapshot) (hasMoved bool) {
	h.walEnds = slices.DeleteFunc(h.walEnds, func(end walEnd) bool { return s.At.Sub(end.at) > unattendedLag })
	h.walEnds = append(h.walEnds, walEnd{lsn: s.Activity.FlushedLSN, at: s.At})

	previous := h.position
	h.position.confirmedLSN = s.Activity.Slot.ConfirmedLSN()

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

	return previous.confirmedLSN != 0 && previous != h.position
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

// timeSinceProgress is for an observation that could not read the slot. If none could, it counts from the first.
func (h *history) timeSinceProgress(now time.Time) time.Duration {
	if h.movedAt.IsZero() {
		h.movedAt = now
	}

	return now.Sub(h.movedAt)
}

// hasConfirmedSince reports whether the slot has reached an end that the WAL had at or after a time.
func (h *history) hasConfirmedSince(at time.Time) bool {
	return slices.ContainsFunc(h.walEnds, func(end walEnd) bool {
		return !end.at.Before(at) && end.lsn <= h.position.confirmedLSN
	})
}
