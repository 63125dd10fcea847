package status

import (
	"context"
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

const (
	// A slot keeps up if it has reached the end that the WAL had this long ago. unattendedLag exceeds
	// the interval between a forwarder's observations, so that the previous one is still within it.
	unattendedLag = 8 * time.Second
	viewerLag     = 3 * time.Second

	// firstMoveTimeout is how long an observer without a history waits for the slot to move, if nothing else shows
	// that it does. A leader confirms about once a second.
	firstMoveTimeout  = 2500 * time.Millisecond
	firstMoveInterval = 250 * time.Millisecond

	// One change of the WAL sender without progress is a takeover. More than maxRestarts mean that
	// sessions keep failing, unless the present one has lasted for stableSenderAge.
	maxRestarts     = 1
	stableSenderAge = decodingStallAfter
)

// measureMotion sets s.Motion: whether the slot keeps up with the WAL and, if not, for how long delivery
// has made no progress. Values that cannot be read remain unknown.
//
// On a busy server, the slot is always behind the end of the WAL. So each observation notes where the WAL
// ends, and later ones check whether the slot has got there. If the WAL ended at 0/500 two seconds ago and
// the slot has reached 0/500 by now, it keeps up, however much has been written since.
func (o *Observer) measureMotion(ctx context.Context, s *Snapshot, audience Audience) {
	isFirst := o.history.movedAt.IsZero()
	hasMoved := o.history.record(s)
	isKeepingUp := o.isKeepingUp(s, audience)

	if isKeepingUp {
		s.Backlog = &slot.Backlog{}
	} else {
		o.examineBacklog(ctx, s, audience, hasMoved)
	}

	// Owed events are republished from the table, so they can be stuck although the slot keeps up.
	isMoving := hasMoved || (isKeepingUp && s.owedEvents() == 0)
	restarts := o.history.recordSender(s, isMoving)
	s.IsRestarting = restarts > maxRestarts && s.leaderAge() < stableSenderAge

	// A WAL sender that keeps starting over is busy, but gets nowhere.
	isDecoding := s.Sender.State == slot.SenderDecoding
	isBusy := isDecoding && s.Sender.IsAlive
	isWorking := isBusy && !s.IsRestarting

	// The wait for a standby server must not count toward a stall once it is over.
	isHeldBack := !s.storedReport().WaitingForStandbySince.IsZero()

	switch {
	case isMoving, isWorking, isHeldBack:
		o.history.movedAt = s.At
	case isFirst && !isKeepingUp && !isDecoding:
		o.history.movedAt = s.At.Add(-o.estimateTimeSinceProgress(ctx, s))
	case isFirst:
		o.history.movedAt = s.At
	}

	s.StillFor = s.At.Sub(o.history.movedAt)

	// The present sender may be the one that lasts, so only the time of its predecessors counts against it.
	if isBusy && s.IsRestarting {
		s.StillFor = max(0, s.StillFor-s.leaderAge())
	}
}

// isKeepingUp reports whether the only undelivered events in the slot are those in transit.
func (o *Observer) isKeepingUp(s *Snapshot, audience Audience) bool {
	lag := unattendedLag
	if audience == Viewer {
		lag = viewerLag
	}

	isStreaming := s.Activity.Leader() != nil && orZero(s.Ledger).Leader.State == string(forwarder.Streaming)
	if !isStreaming {
		lag = 0
	}

	return o.history.hasProcessedSince(s.At.Add(-lag))
}

// estimateTimeSinceProgress stands in for the history of a slot that is behind. The status command
// observes only once, and still has to recognize a stall. A stall cannot be older than the oldest
// waiting event, the last message, the leader's session, or its newest receipt (the record in
// PostgreSQL of what the stream has stored).
func (o *Observer) estimateTimeSinceProgress(ctx context.Context, s *Snapshot) time.Duration {
	if s.Activity.Leader() == nil {
		return 0
	}

	oldestEvent := seconds(orZero(orZero(s.Backlog).OldestSeconds))
	newestReceipt := s.Activity.Now.Sub(orZero(s.Ledger).newest.StoredAt)
	stillFor := min(oldestEvent, newestReceipt, s.messageAge(s.LastEvent), s.leaderAge())

	if s.Backlog != nil && stillFor < stallAfter {
		return stillFor
	}

	// Watch the slot briefly before reporting a stall. The leader may be fast-forwarding past events that the
	// stream already has, or the backlog may be unknown because the server has no free slot to count with.
	processedLSN := o.waitForSlot(ctx, s.Activity.FlushedLSN)
	if processedLSN >= s.Activity.FlushedLSN {
		s.Backlog = &slot.Backlog{}
	}

	if processedLSN != s.Activity.Slot.ProcessedLSN() {
		return 0
	}

	return stillFor
}

// waitForSlot returns the slot's processed LSN once it has reached lsn, or after firstMoveTimeout.
func (o *Observer) waitForSlot(ctx context.Context, lsn pglogrepl.LSN) pglogrepl.LSN {
	processedLSN := o.history.counters.processedLSN

	for deadline := time.Now().Add(firstMoveTimeout); processedLSN < lsn && time.Now().Before(deadline); {
		select {
		case <-time.After(firstMoveInterval):
		case <-ctx.Done():
			return processedLSN
		}

		_ = o.query(ctx, func(ctx context.Context, conn *pg.Conn) error {
			info, err := slot.Read(ctx, conn, o.Outbox.Slot)
			if info != nil {
				processedLSN = info.ProcessedLSN()
			}

			return err
		})
	}

	return processedLSN
}

func (o *Observer) query(ctx context.Context, work func(context.Context, *pg.Conn) error) error {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()

	return o.DB.Shared(ctx, func(conn *pg.Conn) error { return work(ctx, conn) })
}

// history is what an [Observer] remembers of earlier observations, because a single one cannot tell a
// slow slot from one that stands still.
type history struct {
	// walEnds has the end of the WAL at each observation of the last 8 seconds (unattendedLag), oldest first.
	// On a busy server the slot is always behind the present end, but it keeps up if it has reached one of these.
	walEnds []walEnd

	counters progressCounters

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

// progressCounters are the values that change while delivery makes progress. No single one always does.
type progressCounters struct {
	// processedLSN usually suffices, but stands still within a large transaction.
	processedLSN pglogrepl.LSN

	// owedEvents falls while events are published from the table rather than from the slot.
	owedEvents int64

	// lastSequence rises even while receipts cannot be written.
	lastSequence uint64

	// lastReceipt rises even on a work queue, whose messages may be consumed before an observation sees them.
	lastReceipt int64
}

// record adds an observation, and reports whether delivery has made progress since the previous one.
func (h *history) record(s *Snapshot) (hasMoved bool) {
	h.walEnds = slices.DeleteFunc(h.walEnds, func(end walEnd) bool { return s.At.Sub(end.at) > unattendedLag })
	h.walEnds = append(h.walEnds, walEnd{lsn: s.Activity.FlushedLSN, at: s.At})

	previous := h.counters
	h.counters.processedLSN = s.Activity.Slot.ProcessedLSN()

	if s.LastEvent != nil {
		h.counters.lastSequence = s.LastEvent.Sequence
	}
	if s.Ledger != nil {
		h.counters.owedEvents = s.owedEvents()
		h.counters.lastReceipt = s.Ledger.NewestNumber
	}

	// Only a fall in the owed events is progress. A rise, as from a new replay, must compare as
	// equal.
	previous.owedEvents = max(previous.owedEvents, h.counters.owedEvents)

	return previous.processedLSN != 0 && previous != h.counters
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
		return !end.at.Before(at) && end.lsn <= h.counters.processedLSN
	})
}
