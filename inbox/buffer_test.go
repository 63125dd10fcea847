package inbox

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	paddingBytes = 10_000
	bufferBytes  = 100_000
)

// expectWithinBuffer measures the events in the queue that no worker has taken.
func (r *runningConsumer) expectWithinBuffer() {
	r.tb.Helper()

	r.queue.mu.Lock()
	defer r.queue.mu.Unlock()

	total := 0
	for _, j := range r.queue.held {
		if j.takenAt.IsZero() {
			total += len(j.event.body) + len(j.event.Payload)
		}
	}
	if total > bufferBytes {
		r.tb.Errorf("%d bytes are buffered, want at most %d", total, bufferBytes)
	}
}

func TestBlockedAggregateStaysWithinTheBuffer(t *testing.T) {
	t.Parallel()

	var fixed atomic.Bool
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		if len(event.Payload) < paddingBytes {
			return Permanent(errInjected)
		}
		if event.AggregateID == "blocked" && !fixed.Load() {
			return errInjected
		}
		return writeEffect(ctx, tx, event)
	}

	f := newOrderedFixture(t)
	for version := 1; version <= 41; version++ {
		f.publishMsg(padded(f.message(version, "blocked", version), paddingBytes))
	}
	f.publishMsg(padded(f.message(1000, "other", 1), paddingBytes))

	cfg := orderConfig
	cfg.Batch = 5
	cfg.MaxBufferedBytes = bufferBytes
	r := f.run(handler, cfg)

	f.eventually("other", "SELECT aggregate FROM effect")
	r.expectWithinBuffer()

	// The stream loses an event of which only the position is held.
	stream, err := f.js.Stream(f.ctx(), f.stream)
	must(t, err)
	must(t, stream.DeleteMsg(f.ctx(), 41))

	fixed.Store(true)
	r.waitLogged("the stream has removed an event")
	f.expectOnce(41)
	f.expectOrder()
}

func TestPrefetchStaysWithinTheBuffer(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	for n := range 60 {
		f.publishMsg(padded(f.message(n, "a", n), paddingBytes))
	}

	started := make(chan struct{})
	var r *runningConsumer
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		<-started
		r.expectWithinBuffer()
		return writeEffect(ctx, tx, event)
	}

	r = f.run(handler, Config{Workers: 1, Batch: 20, MaxBufferedBytes: bufferBytes})
	close(started)
	f.expectOnce(60)
}

func TestMessageLostInTransitKeepsItsPlace(t *testing.T) {
	t.Parallel()

	var pinID atomic.Value
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		pinID.Store(event.Header.Get(pinIDHeader))
		return writeEffect(ctx, tx, event)
	}

	f := newOrderedFixture(t)
	f.publishVersions(1, 1, 1)
	f.run(handler, orderConfig)
	f.expectAcked()

	// A request with the consumer's pin takes one message that the consumer never sees.
	conn := testenv.ConnectNATS(t, f.natsURL)
	lost, err := conn.SubscribeSync(nats.NewInbox())
	must(t, err)

	request := fmt.Appendf(nil, `{"batch": 1, "group": %q, "id": %q}`, pinnedGroup, pinID.Load())
	must(t, conn.PublishRequest("$JS.API.CONSUMER.MSG.NEXT."+f.stream+".billing", lost.Subject, request))

	version := 1
	waitUntil(t, "a message is lost", func() bool {
		version++
		f.publishVersions(1, version, version)

		received, _, _ := lost.Pending()
		return received > 0
	})
	f.publishVersions(1, version+1, version+3)

	f.expectOnce(version + 3)
	f.expectOrder()
}

func TestEventWithAReusedSequenceIsNotARedelivery(t *testing.T) {
	t.Parallel()

	q := newQueue(false, bufferBytes)
	q.add(&job{event: Event{ID: "before the rollback", StreamSequence: 1}})
	started := q.take(1)

	q.add(&job{event: Event{ID: "after the rollback", StreamSequence: 1}})
	q.remove(started[0])
	q.release(started)

	if held := eventIDs(q.all()); len(held) != 1 || held[0] != "after the rollback" {
		t.Errorf("the queue holds %q, want the new event", held)
	}
}
