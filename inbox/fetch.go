package inbox

import (
	"errors"
	"fmt"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

const (
	// fetchTimeout bounds a pull request, and with it the shutdown of an idle consumer.
	fetchTimeout     = time.Second
	maxFetchMessages = 1000

	// headersOnlyHeader replaces the body if the JetStream consumer has headers_only set.
	headersOnlyHeader = "Nats-Msg-Size"
)

// fetcher makes pull requests within the limits of the JetStream consumer and of the buffer.
type fetcher struct {
	*Consumer

	// averageSize is that of the messages in the previous response, or 0 if there were none.
	averageSize int
}

// fetch requests up to n messages and passes each to enqueue. It cannot be canceled, because
// messages abandoned in flight would be redelivered only after their ack wait.
func (f *fetcher) fetch(n int, enqueue func(jetstream.Msg, *job)) error {
	requestedAt := time.Now()

	n, options := f.request(n)
	batch, err := f.source.Fetch(n, options...)
	if err != nil {
		return fmt.Errorf("fetch messages: %w", err)
	}

	var count, size int
	for msg := range batch.Messages() {
		if isStripped(msg) {
			return fmt.Errorf("%w: %w", ErrInvalidConfig, errHeadersOnly)
		}

		count++
		size += len(msg.Subject()) + len(msg.Reply()) + headerSize(msg.Headers()) + len(msg.Data())
		enqueue(msg, f.newJob(msg, requestedAt))
	}
	f.averageSize = size / max(count, 1)

	if err := batch.Error(); err != nil {
		return fmt.Errorf("fetch messages: %w", err)
	}

	return nil
}

// request returns the batch size and options of a request for up to n messages.
func (f *fetcher) request(n int) (int, []jetstream.FetchOpt) {
	limits := &f.source.CachedInfo().Config

	options := []jetstream.FetchOpt{jetstream.FetchMaxWait(f.requestTimeout())}
	if len(limits.PriorityGroups) > 0 {
		options = append(options, jetstream.FetchPriorityGroup(limits.PriorityGroups[0]))
	}

	// The response is normally ended by its count, at half of maxBytes. nats.go and the server
	// count the bytes of a pinned consumer differently, so reaching maxBytes can drop a message.
	maxBytes := withinLimit(f.cfg.MaxBufferedBytes/4, limits.MaxRequestMaxBytes)
	n = withinLimit(n, limits.MaxRequestBatch)
	n = min(n, maxBytes/2/max(f.averageSize, 1))

	// A message larger than maxBytes causes an empty response. One message needs no limit.
	if f.averageSize == 0 || n <= 1 {
		return 1, options
	}

	return n, append(options, jetstream.FetchMaxBytes(maxBytes))
}

// requestTimeout is short enough that an idle process keeps its pin.
func (c *Consumer) requestTimeout() time.Duration {
	limits := &c.source.CachedInfo().Config
	timeout := withinLimit(c.fetchTimeout, limits.MaxRequestExpires)

	return withinLimit(timeout, limits.PinnedTTL/2)
}

// withinLimit caps value at a JetStream limit, which is unset unless it is positive.
func withinLimit[T int | time.Duration](value, limit T) T {
	if limit > 0 {
		return min(value, limit)
	}

	return value
}

var errHeadersOnly = errors.New("headers_only is set, so events would have no payload")

// isStripped detects headers_only if it has been set since the consumer was last inspected.
func isStripped(msg jetstream.Msg) bool {
	size := msg.Headers().Get(headersOnlyHeader)
	return len(msg.Data()) == 0 && size != "" && size != "0"
}

func (c *Consumer) newJob(msg jetstream.Msg, deliveredAt time.Time) *job {
	event := Decode(msg)

	// The payload of an envelope is a copy of part of the body.
	size := headerSize(event.Header) + len(event.body)
	if len(event.Payload) != len(event.body) {
		size += len(event.Payload)
	}

	return &job{
		event:      event,
		size:       size,
		msg:        delivery{conn: c.js.Conn(), reply: msg.Reply()},
		extendedAt: deliveredAt,
	}
}

func headerSize(header nats.Header) (size int) {
	for name, values := range header {
		for _, value := range values {
			size += len(name) + len(value)
		}
	}

	return size
}

// delivery acknowledges a message. Unlike a jetstream.Msg, it does not keep the body in memory.
type delivery struct {
	conn  *nats.Conn
	reply string
}

func (d delivery) ack() error        { return d.conn.Publish(d.reply, []byte("+ACK")) }
func (d delivery) nak() error        { return d.conn.Publish(d.reply, []byte("-NAK")) }
func (d delivery) inProgress() error { return d.conn.Publish(d.reply, []byte("+WPI")) }

func (d delivery) nakWithDelay(delay time.Duration) error {
	return d.conn.Publish(d.reply, fmt.Appendf(nil, `-NAK {"delay": %d}`, delay.Nanoseconds()))
}
