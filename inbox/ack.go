package inbox

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
)

// An ack names a stream, a consumer and a sequence. Say that a handler is working on message 5 while
// the stream is deleted and recreated. Its ack would settle the new message 5, which may then never
// be handled. So an ack that comes more than sourceTrustPeriod after the pull request first checks
// that the source, the JetStream consumer, still has the same creation time.

// sourceTrustPeriod is how long the JetStream consumer is assumed to stay the same. A busy process checks it
// about that often.
const sourceTrustPeriod = 250 * time.Millisecond

var errSourceReplaced = errors.New("the JetStream consumer has been recreated since the delivery")

// delivery acknowledges a message. Unlike a nats.Msg, it does not keep the body in memory.
type delivery struct {
	conn  *nats.Conn
	reply string

	// sourceCreatedAt identifies the JetStream consumer, as it was known when the message was requested.
	sourceCreatedAt time.Time
	requestedAt     time.Time
}

func (d delivery) ack() error        { return d.conn.Publish(d.reply, []byte("+ACK")) }
func (d delivery) nak() error        { return d.conn.Publish(d.reply, []byte("-NAK")) }
func (d delivery) inProgress() error { return d.conn.Publish(d.reply, []byte("+WPI")) }

func (d delivery) nakWithDelay(delay time.Duration) error {
	return d.conn.Publish(d.reply, fmt.Appendf(nil, `-NAK {"delay": %d}`, delay.Nanoseconds()))
}

// sourceCheck is the most recent attempt to read the creation time of the JetStream consumer.
type sourceCheck struct {
	// mu is held during the request, so that the workers share one.
	mu        sync.Mutex
	expiresAt time.Time
	err       error
}

// acknowledge sends an ack, unless that might settle another message. If it fails, the event is either redelivered
// as a duplicate, or was in a stream that no longer exists.
func (s *source) acknowledge(ctx context.Context, msg delivery) error {
	if time.Since(msg.requestedAt) < sourceTrustPeriod {
		return msg.ack()
	}

	if err := s.refresh(ctx); err != nil {
		return err
	}

	if !s.hasDelivered(msg) {
		return errSourceReplaced
	}

	return msg.ack()
}

func (s *source) hasDelivered(msg delivery) bool {
	return msg.sourceCreatedAt.Equal(s.consumer.CachedInfo().Created)
}

// refresh makes sure that the cached information about the JetStream consumer is recent.
func (s *source) refresh(ctx context.Context) error {
	check := &s.lastCheck

	check.mu.Lock()
	defer check.mu.Unlock()

	if time.Now().Before(check.expiresAt) {
		return check.err
	}

	check.expiresAt = time.Now().Add(sourceTrustPeriod)

	// Handlers that finish during a shutdown still acknowledge their events.
	_, check.err = s.info(context.WithoutCancel(ctx))

	// During an outage, not every event of a batch should wait for a timeout of its own.
	if check.err != nil {
		check.expiresAt = time.Now().Add(sourceTrustPeriod)
	}

	return check.err
}
