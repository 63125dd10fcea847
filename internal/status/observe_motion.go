package status

import (
	"context"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/forwarder/reporting"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

const (
	// A slot keeps up if it has reached the end that the WAL had this long ago. viewerLag applies while an
	// operator is watching. unattendedLag exceeds the interval between a forwarder's routine observations,
	// so that there is always an earlier one to compare with.
	unattendedLag = 8 * time.Second
	viewerLag     = 3 * time.Second

	// firstMoveTimeout is how long an observer without a history waits for the slot to move, if nothing
	// else shows that it does. The leader advances it about once a second.
	firstMoveTimeout  = 2500 * time.Millisecond
	firstMoveInterval = 250 * time.Millisecond

	// One change of the WAL sender without progress is a takeover. More than maxRestarts mean that
	// sessions keep failing, unless the present one has lasted for stableSenderAge.
	maxRestarts     = 1
	stableSenderAge = decodingStallAfter
)

// fillMotion sets s.Motion: whether the slot keeps up with the WAL and, if not, for how long delivery
// has made no progress. Values that cannot be read remain unknown.
//
// On a busy server, the slot is always behind the end of the WAL. So each observation notes where the WAL
// ends, and later ones check whether the slot has got there. If the WAL ended at 0/500 two seconds ago and
// the slot has reached 0/500 by now, it keeps up, however much has been written since.
func (o *Observer) fillMotion(ctx context.Context, s *Snapshot, audience Audience) {
	hasMoved := o.history.record(s)
	isKeepingUp := o.isKeepingUp(s, audience)

	if isKeepingUp {
		s.Backlog = &slot.Backlog{}
	} else {
		o.fillBacklog(ctx, s, audience, hasMoved)
	}

	// Events that are republished from the table can be stuck although the slot keeps up.
	isMoving := hasMoved || (isKeepingUp && s.eventsToRepublish() == 0)
	restarts := o.history.recordSender(s, isMoving)
	s.IsRestarting = restarts > maxRestarts && s.leaderAge() < stableSenderAge

	// A WAL sender that keeps starting over is busy, but gets nowhere.
	isDecoding := s.Sender.State == slot.SenderDecoding
	isBusy := isDecoding && s.Sender.IsAlive
	isWorking := isBusy && !s.IsRestarting

	// The wait for a standby server must not count toward a stall once it is over.
	awaitsStandbyServer := !s.storedReport().WaitingForStandbySince.IsZero()

	isFirstObservation := o.history.movedAt.IsZero()
	showsProgress := isMoving || isWorking || awaitsStandbyServer
	mayBeStalled := !showsProgress && !isKeepingUp && !isDecoding

	switch {
	case isFirstObservation && mayBeStalled:
		stillFor, hasCaughtUp := o.probeForStall(ctx, s)
		if hasCaughtUp {
			s.Backlog = &slot.Backlog{}
		}

		o.history.movedAt = s.At.Add(-stillFor)

	case isFirstObservation, showsProgress:
		o.history.movedAt = s.At
	}

	s.StillFor = s.At.Sub(o.history.movedAt)

	// The present WAL sender may succeed where its predecessors failed. If nothing has moved for 50 seconds
	// and it has been decoding for the last 20, only 30 count toward a stall.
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

	isStreaming := s.Activity.Leader() != nil && orZero(s.Ledger).Leader.State == string(reporting.Streaming)
	if !isStreaming {
		lag = 0
	}

	return o.history.hasProcessedSince(s.At.Add(-lag))
}

// probeForStall estimates for how long a lagging slot has stood still, without an earlier observation to
// compare with: the status command observes only once. It may poll the slot for firstMoveTimeout, and
// reports whether the slot has caught up meanwhile.
//
// A stall cannot be older than the oldest waiting event, the last message, the leader's session, or its
// newest receipt (the record in PostgreSQL of what the stream has stored).
func (o *Observer) probeForStall(ctx context.Context, s *Snapshot) (stillFor time.Duration, hasCaughtUp bool) {
	if s.Activity.Leader() == nil {
		return 0, false
	}

	oldestEvent := seconds(orZero(orZero(s.Backlog).OldestSeconds))
	newestReceipt := s.Activity.Now.Sub(orZero(s.Ledger).newest.StoredAt)
	stillFor = min(oldestEvent, newestReceipt, s.messageAge(s.LastEvent), s.leaderAge())

	if s.Backlog != nil && stillFor < stallAfter {
		return stillFor, false
	}

	// Watch the slot briefly before reporting a stall. The leader may be fast-forwarding past events that the
	// stream already has, or the backlog may be unknown because the server has no free slot to count with.
	before := s.Activity.Slot.ProcessedLSN()

	after := o.waitForSlot(ctx, before, s.Activity.FlushedLSN)
	if after != before {
		stillFor = 0
	}

	return stillFor, after >= s.Activity.FlushedLSN
}

// waitForSlot polls a slot that was last seen at processedLSN, until it has reached targetLSN or
// firstMoveTimeout has passed. It returns the last position that it could read.
func (o *Observer) waitForSlot(ctx context.Context, processedLSN, targetLSN pglogrepl.LSN) pglogrepl.LSN {
	for deadline := time.Now().Add(firstMoveTimeout); processedLSN < targetLSN && time.Now().Before(deadline); {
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
