package inbox

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
)

// delivery is what it takes to answer JetStream about one delivery of a message: ack it, nak it, or
// extend its ack wait. Unlike a nats.Msg, it does not keep the body in memory.
type delivery struct {
	conn  *nats.Conn
	reply string

	// sourceCreatedAt identifies the JetStream consumer, as it was known when the message was requested.
	sourceCreatedAt time.Time
	requestedAt     time.Time
}

// sourceTrustPeriod is how long the JetStream consumer (the source) is assumed not to have been
// recreated. A busy process checks its creation time about that often.
const sourceTrustPeriod = 250 * time.Millisecond

var errSourceReplaced = errors.New("the JetStream consumer has been recreated since the delivery")

func (d delivery) ack() error        { return d.conn.Publish(d.reply, []byte("+ACK")) }
func (d delivery) nak() error        { return d.conn.Publish(d.reply, []byte("-NAK")) }
func (d delivery) inProgress() error { return d.conn.Publish(d.reply, []byte("+WPI")) }

func (d delivery) nakWithDelay(delay time.Duration) error {
	return d.conn.Publish(d.reply, fmt.Appendf(nil, `-NAK {"delay": %d}`, delay.Nanoseconds()))
}

// sourceCheck is the most recent attempt to read the creation time of the JetStream consumer.
type sourceCheck struct {
	// mu is held during the request, so that concurrent workers share its result.
	mu        sync.Mutex
	expiresAt time.Time
	err       error
}

// acknowledge sends an ack, unless JetStream might apply it to another message.
//
// An ack names only a stream, a consumer and a sequence. Say that the stream is deleted and recreated
// while a handler works on message 5. The ack would apply to the new message 5, which may then never
// be handled. So a late ack is sent only if the JetStream consumer still has the same creation time.
//
// After an error, the event is either redelivered as a duplicate, or its stream no longer exists.
func (s *source) acknowledge(ctx context.Context, msg delivery) error {
	if time.Since(msg.requestedAt) < sourceTrustPeriod {
		return msg.ack()
	}

	if err := s.refreshInfoIfStale(ctx); err != nil {
		return err
	}

	if !s.hasDelivered(msg) {
		return errSourceReplaced
	}

	return msg.ack()
}

// hasDelivered reports whether msg came from the current JetStream consumer, and not from an earlier
// one of the same name.
func (s *source) hasDelivered(msg delivery) bool {
	return msg.sourceCreatedAt.Equal(s.consumer.CachedInfo().Created)
}

// refreshInfoIfStale makes sure that the cached information about the JetStream consumer is recent.
func (s *source) refreshInfoIfStale(ctx context.Context) error {
	check := &s.lastCheck

	check.mu.Lock()
	defer check.mu.Unlock()

	if time.Now().Before(check.expiresAt) {
		return check.err
	}

	check.expiresAt = time.Now().Add(sourceTrustPeriod)

	// Handlers that finish during a shutdown still acknowledge their events.
	_, check.err = s.refreshInfo(context.WithoutCancel(ctx))

	// During an outage, not every event of a batch should wait for a timeout of its own.
	if check.err != nil {
		check.expiresAt = time.Now().Add(sourceTrustPeriod)
	}

	return check.err
}

// nakAll asks JetStream to redeliver messages immediately. If the stream has been recreated, that at worst causes
// a duplicate.
func nakAll(messages []delivery) {
	for _, msg := range messages {
		_ = msg.nak() // At worst, the message is redelivered after its ack wait.
	}
}

// extendAckWaits keeps JetStream from redelivering held messages, until ctx is done. Each message
// is extended by the time that about half of its ack wait has passed.
func (c *Consumer) extendAckWaits(ctx context.Context) {
	for sleepWithJitter(ctx, min(c.source.ackWait()/6, time.Second)) {
		// A process that is standing by or has no database cannot handle its messages. Their ack wait
		// should expire, so that another process gets them.
		if c.standby.Load() || c.store.databaseDown.Load() {
			continue
		}

		for _, msg := range c.queue.markExtended(c.source.ackWait() / 3) {
			_ = msg.inProgress() // At worst, the message is redelivered and deduplicated.
		}
	}
}

// ackWait returns the shortest ack wait of any delivery. A backoff list sets one for each.
func (s *source) ackWait() time.Duration {
	config := &s.consumer.CachedInfo().Config

	shortest := config.AckWait
	for _, wait := range config.BackOff {
		shortest = withinLimit(shortest, wait)
	}

	return shortest
}
