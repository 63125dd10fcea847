package forwarder

import (
	"context"
	"time"

	"golang.org/x/time/rate"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// burstsPerSecond is the number of batches over which a rate limit spreads one second's events.
const burstsPerSecond = 20

// batcher decides which events are published together, and how fast.
type batcher struct {
	limiter *rate.Limiter
	recent  recentIDs

	// needsSingle means that the next message is published on its own, to get a response that
	// concerns just that message.
	needsSingle bool

	// eventBuffer is reused by receiptEvents.
	eventBuffer []ledger.Event
}

// newBatcher returns a batcher for at most maxRate events per second. Zero means no limit.
func newBatcher(maxInFlight int, maxRate float64) *batcher {
	limiter := rate.NewLimiter(rate.Inf, maxInFlight)
	if maxRate > 0 {
		burst := max(1, int(maxRate/burstsPerSecond))
		limiter = rate.NewLimiter(rate.Limit(maxRate), burst)
	}

	return &batcher{limiter: limiter, recent: newRecentIDs()}
}

func (b *batcher) setDuplicateWindow(window time.Duration) {
	b.recent.duplicateWindow = window
}

// next returns the events to publish from entries[:end]. The other entries in that range need no
// message: they are omitted, or repeat an earlier UUID. delivery_publisher_batch.go has an example.
//
// The range ends when the batch is full, or before an unpublishable event: that has to be stored
// before anything newer is published.
func (b *batcher) next(entries []*entry, maxSize int, isUnpublishable func(*entry) bool) (batch []*entry, end int) {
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

// applyResult must be called with the result of publishing each batch.
func (b *batcher) applyResult(batch []*entry, ack sink.Ack, err error) {
	for _, e := range batch[ack.Stored:] {
		b.recent.remove(e)
	}

	// After an error, a single message shows whether that message is to blame. After a duplicate,
	// more tend to follow, and each one would fail a batch.
	b.needsSingle = err != nil || ack.Duplicate
}

// receiptEvents converts entries for a receipt. The result is valid until the next call.
func (b *batcher) receiptEvents(entries []*entry) []ledger.Event {
	b.eventBuffer = b.eventBuffer[:0]
	for _, e := range entries {
		b.eventBuffer = append(b.eventBuffer, e.receiptEvent())
	}

	return b.eventBuffer
}
