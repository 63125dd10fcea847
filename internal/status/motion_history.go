package status

import (
	"slices"
	"time"

	"github.com/jackc/pglogrepl"
)

// motionHistory is what an [Observer] remembers of earlier observations, because a single one cannot tell a
// slow slot from one that stands still.
type motionHistory struct {
	// walEnds has the end of the WAL at each observation of the last 8 seconds (unattendedLag), oldest first.
	// On a busy server the slot is always behind the present end, but it keeps up if it has reached one of these.
	walEnds []walEnd

	counters progressCounters

	// senderPID is the last WAL sender that held the slot. restarts counts its changes since delivery last moved.
	// A sender that keeps dying in the same large transaction looks busy in every observation, yet gets nowhere.
	senderPID int32
	restarts  int

	// movedAt is the last observation that showed progress, or nothing to do. Until there is one, it is an estimate.
	// [Observer.fillMotion] maintains it.
	movedAt time.Time
}

type walEnd struct {
	lsn pglogrepl.LSN
	at  time.Time
}

// progressCounters are the values that change while delivery makes progress. No single one always does.
type progressCounters struct {
	// processedLSN usually suffices, but stands still within a large transaction.
	processedLSN pglogrepl.LSN

	// eventsToRepublish falls while events are published from the table rather than from the slot.
	eventsToRepublish int64

	// lastSequence is that of the outbox's last message. It rises even while the forwarder cannot write
	// receipts, the rows in which it records what the stream has stored.
	lastSequence uint64

	// lastReceipt rises even on a work queue, whose messages may be consumed before an observation sees them.
	lastReceipt int64
}

// record adds an observation, and reports whether delivery has made progress since the previous one.
func (h *motionHistory) record(s *Snapshot) (hasMoved bool) {
	h.walEnds = slices.DeleteFunc(h.walEnds, func(end walEnd) bool { return s.At.Sub(end.at) > unattendedLag })
	h.walEnds = append(h.walEnds, walEnd{lsn: s.Activity.FlushedLSN, at: s.At})

	previous := h.counters
	h.counters.processedLSN = s.Activity.Slot.ProcessedLSN()

	if s.LastEvent != nil {
		h.counters.lastSequence = s.LastEvent.Sequence
	}
	if s.Ledger != nil {
		h.counters.eventsToRepublish = s.eventsToRepublish()
		h.counters.lastReceipt = s.Ledger.NewestNumber
	}

	// Only a fall in eventsToRepublish is progress. A rise, as from a new replay, must compare as
	// equal.
	previous.eventsToRepublish = max(previous.eventsToRepublish, h.counters.eventsToRepublish)

	hasBaseline := previous.processedLSN != 0

	return hasBaseline && previous != h.counters
}

// recordSender adds the WAL sender of an observation, and returns the restarts since delivery last moved.
func (h *motionHistory) recordSender(s *Snapshot, isMoving bool) (restarts int) {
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
func (h *motionHistory) recordFailure(now time.Time) time.Duration {
	if h.movedAt.IsZero() {
		h.movedAt = now
	}

	return now.Sub(h.movedAt)
}

// hasProcessedSince reports whether the slot has reached an end that the WAL had at or after a time.
func (h *motionHistory) hasProcessedSince(at time.Time) bool {
	return slices.ContainsFunc(h.walEnds, func(end walEnd) bool {
		return !end.at.Before(at) && end.lsn <= h.counters.processedLSN
	})
}
