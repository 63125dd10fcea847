package status

import (
	"context"
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// Health is judged against the server, not against what a forwarder has received: each observation notes where
// the WAL ends, and later ones show whether the slot has got there.

const (
	// A slot keeps up if it has reached the end that the WAL had this long ago. The first value exceeds pollInterval.
	unattendedLag = 8 * time.Second
	viewerLag     = 3 * time.Second

	// firstMoveTimeout is how long an observer without a history waits for the slot to move, if nothing else shows
	// that it does. A leader confirms about once a second.
	firstMoveTimeout  = 2500 * time.Millisecond
	firstMoveInterval = 250 * time.Millisecond

	// maxRestarts is how often the WAL sender may change, as in a takeover, before delivery has to move.
	// That no longer applies once one has lasted for stableSenderAge.
	maxRestarts     = 1
	stableSenderAge = decodingStallAfter

	// countReuseFactor is how long a count is reused, as a multiple of the time it took. It limits
	// counting to about a fifth of one PostgreSQL backend's time.
	countReuseFactor = 4
)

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

	// A new request is no progress.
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

// measureMotion sets s.Motion. What cannot be read remains unknown.
func (o *Observer) measureMotion(ctx context.Context, s *Snapshot, audience Audience) {
	isFirst := o.history.movedAt.IsZero()
	hasMoved := o.history.record(s)
	isKeepingUp := o.isKeepingUp(s, audience)

	if isKeepingUp {
		s.Backlog = &slot.Backlog{}
	} else {
		o.examineBacklog(ctx, s, audience, hasMoved)
	}

	isMoving := hasMoved || (isKeepingUp && s.owedEvents() == 0)
	restarts := o.history.recordSender(s, isMoving)
	s.IsRestarting = restarts > maxRestarts && s.leaderAge() < stableSenderAge

	// A WAL sender that keeps starting over is busy, but gets nowhere.
	isDecoding := s.Sender.State == slot.SenderDecoding
	isBusy := isDecoding && s.Sender.IsAlive
	isWorking := isBusy && !s.IsRestarting

	switch {
	case isMoving, isWorking:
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

	return o.history.hasConfirmedSince(s.At.Add(-lag))
}

// examineBacklog finds out what the slot is behind with.
func (o *Observer) examineBacklog(ctx context.Context, s *Snapshot, audience Audience, hasMoved bool) {
	hasLeader := s.Activity.Leader() != nil

	if hasLeader {
		_ = o.query(ctx, func(ctx context.Context, conn *pg.Conn) (err error) {
			s.Sender, err = slot.WatchSender(ctx, conn, o.Outbox.Slot, uint32(orZero(s.Activity.Slot.ActivePID)))

			return err
		})
	}

	// Counting would decode the same unrelated WAL a second time, and take just as long.
	isInUnrelatedWAL := s.Sender.State == slot.SenderDecoding && s.messageAge(s.LastEvent) > rateWindow
	maybeStalled := hasLeader && !hasMoved
	isCountNeeded := audience == Viewer || maybeStalled

	// The count finds the table by its name, so after a rename it would pass over the events in the slot.
	isCountable := s.Publication != nil && !s.Findings.Has(fault.CodeTableMissing) && !s.Findings.Has(fault.CodePublicationTable)

	if !isCountable || isInUnrelatedWAL || !isCountNeeded {
		return
	}

	if o.count.isStale(s.Activity.Slot) {
		o.count = o.countBacklog(ctx, s)
	}

	switch backlog, err := o.count.backlog, o.count.err; {
	case slot.IsUnreadable(err):
		s.BacklogErr = err
	case err == nil && (backlog.Events > 0 || !backlog.More):
		s.Backlog = &backlog
	}
}

// estimateTimeSinceProgress stands in for the history of a slot that is behind.
func (o *Observer) estimateTimeSinceProgress(ctx context.Context, s *Snapshot) time.Duration {
	if s.Activity.Leader() == nil {
		return 0
	}

	oldestEvent := seconds(orZero(orZero(s.Backlog).OldestSeconds))
	newestReceipt := s.Activity.Now.Sub(orZero(s.Ledger).newest.StoredAt)
	stillFor := min(oldestEvent, newestReceipt, s.messageAge(s.LastEvent), s.leaderAge())

	isInDoubt := s.Backlog == nil || stillFor >= stallAfter
	if !isInDoubt {
		return stillFor
	}

	// The leader may be fast-forwarding through events that the stream already has, or the server may have no slot to count with.
	confirmedLSN := o.waitForSlot(ctx, s.Activity.FlushedLSN)
	if confirmedLSN >= s.Activity.FlushedLSN {
		s.Backlog = &slot.Backlog{}
	}

	if confirmedLSN != s.Activity.Slot.ConfirmedLSN() {
		return 0
	}

	return stillFor
}

// waitForSlot returns the slot's confirmed LSN once it has reached lsn, or after firstMoveTimeout.
func (o *Observer) waitForSlot(ctx context.Context, lsn pglogrepl.LSN) pglogrepl.LSN {
	confirmedLSN := o.history.position.confirmedLSN

	for deadline := time.Now().Add(firstMoveTimeout); confirmedLSN < lsn && time.Now().Before(deadline); {
		select {
		case <-time.After(firstMoveInterval):
		case <-ctx.Done():
			return confirmedLSN
		}

		_ = o.query(ctx, func(ctx context.Context, conn *pg.Conn) error {
			info, err := slot.Read(ctx, conn, o.Outbox.Slot)
			if info != nil {
				confirmedLSN = info.ConfirmedLSN()
			}

			return err
		})
	}

	return confirmedLSN
}

// backlogCount is the cached result of counting the undelivered events.
type backlogCount struct {
	backlog   slot.Backlog
	err       error
	expiresAt time.Time

	// lagBytes is the replication lag at the time of the count.
	lagBytes int64
}

// isStale reports whether the count has expired or the replication lag has halved since.
func (c backlogCount) isStale(info *slot.Info) bool {
	return time.Now().After(c.expiresAt) || orZero(info.LagBytes) < c.lagBytes/2
}

func (o *Observer) countBacklog(ctx context.Context, s *Snapshot) backlogCount {
	// Without a valid position, every unconfirmed event counts as undelivered.
	lastDelivered, _ := decode.ParsePosition(orZero(s.LastEvent).Position)

	// The stream may have removed the last event once it was consumed.
	if mark := s.Comparison.Valid.Mark; s.LastEvent == nil && mark.SystemID == s.Server.SystemIdentifier {
		lastDelivered = mark.Position
	}

	// LSNs of different timelines are not comparable.
	if lastDelivered.Timeline != s.Server.Timeline {
		lastDelivered = decode.Position{}
	}

	count := backlogCount{lagBytes: orZero(s.Activity.Slot.LagBytes)}
	startedAt := time.Now()

	count.err = o.query(ctx, func(ctx context.Context, conn *pg.Conn) (err error) {
		count.backlog, err = slot.ReadBacklog(ctx, conn, o.Outbox, lastDelivered, s.Activity.Now)

		return err
	})
	count.expiresAt = time.Now().Add(countReuseFactor * time.Since(startedAt))

	return count
}

func (o *Observer) query(ctx context.Context, work func(context.Context, *pg.Conn) error) error {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()

	return o.DB.Shared(ctx, func(conn *pg.Conn) error { return work(ctx, conn) })
}
