package forwarder

import (
	"context"
	"time"

	"golang.org/x/time/rate"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// burstsPerSecond is the number of batches over which a rate limit spreads one second's events.
const burstsPerSecond = 20

// batcher decides which of the waiting events are published together, and applies the rate limit. It
// keeps a repeated UUID out of a batch, and falls back to single messages after a failure. Only the
// publisher's goroutine uses it.
type batcher struct {
	limiter *rate.Limiter
	recent  recentIDs

	// needsSingle means that the next message is published on its own, to get a response that
	// concerns just that message.
	needsSingle bool
}

// newBatcher returns a batcher for at most maxRate events per second. Zero means no limit.
func newBatcher(maxInFlight int, maxRate float64) *batcher {
	limiter := rate.NewLimiter(rate.Inf, maxInFlight)
	if maxRate > 0 {
		burst := max(1, int(maxRate/burstsPerSecond))
		limiter = rate.NewLimiter(rate.Limit(maxRate), burst)
	}

	recent := recentIDs{current: map[string]time.Time{}, previous: map[string]time.Time{}}

	return &batcher{limiter: limiter, recent: recent}
}

// claimBatch returns the next batch, which is taken from entries[:end]. The other entries in that range
// need no message: they are already dealt with (see [entry.isOmitted]), or repeat a recent UUID. The
// IDs of the batch count as published until applyResult says otherwise.
//
// The range ends when the batch is full, or before an unpublishable event, whose dead letter has to
// be stored before anything newer is published.
func (b *batcher) claimBatch(entries []*entry, maxSize int, isUnpublishable func(*entry) bool) (batch []*entry, end int) {
	limit := min(len(entries), b.limiter.Burst(), maxSize)
	if b.needsSingle {
		limit = 1
	}

	b.recent.rotate()

	now := time.Now()
	batch = make([]*entry, 0, limit)

	for i, e := range entries {
		if e.isOmitted() {
			continue
		}
		if isUnpublishable(e) || len(batch) == limit {
			return batch, i
		}

		if isNew := b.recent.add(e, now); isNew {
			batch = append(batch, e)
		}
	}

	return batch, len(entries)
}

// throttle blocks until the rate limit allows a batch.
func (b *batcher) throttle(ctx context.Context, batch []*entry) error {
	return b.limiter.WaitN(ctx, len(batch))
}

// applyResult forgets the IDs of the events that were not acknowledged, and decides whether the next
// message goes alone. It must be called with the result of publishing each batch.
func (b *batcher) applyResult(batch []*entry, ack sink.Ack, err error) {
	for _, e := range batch[ack.Stored:] {
		b.recent.remove(e)
	}

	// After an error, a single message shows whether that message is to blame. After a duplicate,
	// more tend to follow, and each one would fail a batch.
	b.needsSingle = err != nil || ack.Duplicate
}

const (
	// recentGeneration is the number of event IDs after which recentIDs begins to forget the oldest.
	recentGeneration = 1 << 14

	// maxRecentAge limits for how long an ID is remembered, even if the duplicate window is longer.
	//
	// An application inserts event A, deletes the row, and inserts A again. The second row is dropped here
	// and gets no receipt, the record of a delivery in PostgreSQL, so it relies on the first row's. But a
	// receipt whose rows are gone is normally deleted after an hour, and a second row that came later
	// would look undelivered.
	maxRecentAge = 10 * time.Minute
)

// recentIDs remembers which UUIDs this session has published recently. The stream would
// deduplicate a repetition anyway, but that fails the whole batch and costs several round trips.
type recentIDs struct {
	// current and previous map an ID to the time at which its batch was assembled.
	current  map[string]time.Time
	previous map[string]time.Time

	duplicateWindow time.Duration
}

// rotate forgets the oldest IDs if there are many. It must be called between batches.
func (r *recentIDs) rotate() {
	if len(r.current) < recentGeneration {
		return
	}

	recycled := r.previous
	clear(recycled)

	r.previous = r.current
	r.current = recycled
}

// add records an event and returns true, unless the stream would discard it as a duplicate.
func (r *recentIDs) add(e *entry, now time.Time) bool {
	// The message ID is usually the bare UUID. That of a replay or backfill, or of an event ID that
	// is not a UUID, includes the position, as in "orders/42~1:0/16B3748:0", so a repetition is no
	// duplicate.
	if e.event.Republished != "" || e.event.Kind(decode.FieldEventID) != decode.KindUUID {
		return true
	}

	sentAt, found := r.current[e.id]
	if !found {
		sentAt, found = r.previous[e.id]
	}

	if found && now.Sub(sentAt) < min(r.duplicateWindow, maxRecentAge) {
		return false
	}

	r.current[e.id] = now

	return true
}

// remove undoes add for an event that is not known to be stored.
func (r *recentIDs) remove(e *entry) {
	delete(r.current, e.id)
}
