package status

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// countReuseFactor is how long a count is reused, as a multiple of the time it took. It limits
// counting to about a fifth of one PostgreSQL backend's time.
const countReuseFactor = 4

// fillBacklog sets s.Sender and s.Backlog or s.BacklogErr for a slot that lags. The lag alone says
// little: a gigabyte of WAL may contain a million events, or only writes to other tables.
//
// Counting the events makes PostgreSQL decode that WAL a second time. So they are counted only if an
// operator is watching, or if delivery has not advanced since the previous observation (hasMoved is
// false) and either a forwarder holds the slot or NATS cannot be read.
func (o *Observer) fillBacklog(ctx context.Context, s *Snapshot, audience Audience, hasMoved bool) {
	hasLeader := s.Activity.Leader() != nil

	if hasLeader {
		// What the WAL sender is doing only refines the diagnosis, so an error is ignored.
		_ = o.query(ctx, func(ctx context.Context, conn *pg.Conn) (err error) {
			s.Sender, err = slot.WatchSender(ctx, conn, o.Outbox.Slot, uint32(orZero(s.Activity.Slot.ActivePID)))

			return err
		})
	}

	// Counting would decode the same unrelated WAL a second time, and take just as long.
	isInUnrelatedWAL := s.Sender.State == slot.SenderDecoding && s.messageAge(s.LastEvent) > rateWindow
	maybeStalled := hasLeader && !hasMoved
	isNATSOutage := s.NATSErr != nil && !hasMoved
	isCountNeeded := audience == Viewer || maybeStalled || isNATSOutage

	// The count finds the table by its name, so after a rename it would pass over the events in the slot.
	isCountable := s.Publication != nil && !s.Findings.Has(fault.CodeTableMissing) && !s.Findings.Has(fault.CodePublicationTable)

	if !isCountable || isInUnrelatedWAL || !isCountNeeded {
		return
	}

	hasLagHalved := orZero(s.Activity.Slot.LagBytes) < o.count.lagBytes/2
	if time.Now().After(o.count.expiresAt) || hasLagHalved {
		o.count = o.countBacklog(ctx, s)
	}

	switch backlog, err := o.count.backlog, o.count.err; {
	case slot.IsUnreadable(err):
		s.BacklogErr = err
	case err == nil && (backlog.Events > 0 || !backlog.More):
		s.Backlog = &backlog
	}
}

// backlogCount is the cached result of counting the undelivered events.
type backlogCount struct {
	backlog   slot.Backlog
	err       error
	expiresAt time.Time

	// lagBytes is the replication lag at the time of the count.
	lagBytes int64
}

func (o *Observer) countBacklog(ctx context.Context, s *Snapshot) backlogCount {
	// The slot may still contain events that the stream has stored. The WAL position in the stream's last
	// message excludes them. Without a valid position, every unconfirmed event counts as undelivered.
	lastDelivered, _ := decode.ParsePosition(orZero(s.LastEvent).Position)

	// The stream may have removed the last event once it was consumed. The forwarder has recorded its
	// position in PostgreSQL too.
	if mark := s.Continuity.LastIntact.Mark; s.LastEvent == nil && mark.SystemID == s.Server.SystemIdentifier {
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
