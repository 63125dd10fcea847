package status

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/slot"
)

// countReuseFactor is how long a count is reused, as a multiple of the time it took. It limits
// counting to about a fifth of one PostgreSQL backend's time.
const countReuseFactor = 4

// backlogCount is the cached result of counting the undelivered events.
type backlogCount struct {
	backlog   slot.Backlog
	err       error
	expiresAt time.Time

	// lagBytes is the replication lag at the time of the count.
	lagBytes int64
}

// isStale reports whether the count has expired or the replication lag has halved since.
func (c backlogCount) isStale(lagBytes int64) bool {
	return time.Now().After(c.expiresAt) || lagBytes < c.lagBytes/2
}

// readBacklog fills in the backlog, or leaves it unknown if it cannot be counted.
func (r *Reader) readBacklog(ctx context.Context, d *Document) {
	if r.lastCount.isStale(orZero(d.Slot.LagBytes)) {
		r.lastCount = r.countBacklog(ctx, d)
	}

	if slot.IsUnreadable(r.lastCount.err) {
		d.findings.AddError(r.lastCount.err)
	}

	backlog := r.lastCount.backlog
	isInconclusive := backlog.More && backlog.Events == 0
	if r.lastCount.err != nil || isInconclusive {
		return
	}

	d.WaitingEvents = &backlog.Events
	d.WaitingMore = backlog.More
	d.OldestSeconds = backlog.OldestSeconds

	drainRate := orZero(d.EventsPerSecond) - backlog.PerSecond
	if drainRate > 0 && !backlog.More {
		d.CatchUpSeconds = new(float64(backlog.Events) / drainRate)
	}
}

func (r *Reader) countBacklog(ctx context.Context, d *Document) backlogCount {
	// Without a valid position, every unconfirmed event counts as undelivered.
	lastDelivered, _ := decode.ParsePosition(orZero(d.LastEvent).Position)

	// LSNs of different timelines are not comparable.
	if lastDelivered.Timeline != d.server.Timeline {
		lastDelivered = decode.Position{}
	}

	startedAt := time.Now()
	backlog, err := slot.ReadBacklog(ctx, r.conn, r.Outbox, lastDelivered, d.server.Now)

	return backlogCount{
		backlog:   backlog,
		err:       err,
		expiresAt: time.Now().Add(countReuseFactor * time.Since(startedAt)),
		lagBytes:  orZero(d.Slot.LagBytes),
	}
}
