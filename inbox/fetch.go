package inbox

import (
	"fmt"
	"time"

	"github.com/nats-io/nats.go"
)

const (
	// fetchTimeout bounds a pull request, and with it the shutdown of an idle consumer.
	fetchTimeout     = time.Second
	maxFetchMessages = 1000

	// headersOnlyHeader replaces the body if the JetStream consumer has headers_only set.
	headersOnlyHeader = "Nats-Msg-Size"
)

// fetcher pulls messages from the JetStream consumer (the source), and decodes each into a job for the
// workers. It sizes each request to fit the consumer's limits and Config.MaxBufferedBytes.
type fetcher struct {
	cfg    *Config
	source *source
	queue  *queue

	// With Config.Ordered, JetStream delivers to only one process, the pinned client. pinID is the ID
	// that it has given this process for that purpose, and has to accompany each request.
	pinID string

	// wasEmpty means that the previous response had no messages.
	wasEmpty bool
}

// fetch requests up to n messages and passes each to enqueue. It cannot be canceled, because
// messages abandoned in flight would be redelivered only after their ack wait.
func (f *fetcher) fetch(n int, enqueue func(*nats.Msg, *job)) error {
	origin := delivery{conn: f.source.js.Conn(), sourceCreatedAt: f.source.consumer.CachedInfo().Created, requestedAt: time.Now()}
	received := 0

	err := f.source.send(f.request(n), func(msg *nats.Msg) error {
		if isStripped(msg) {
			return fmt.Errorf("%w: %w", ErrInvalidConfig, errHeadersOnly)
		}

		received++
		enqueue(msg, newJob(msg, origin))

		return nil
	})
	f.wasEmpty = received == 0

	if err != nil {
		return fmt.Errorf("fetch messages: %w", err)
	}

	return nil
}

// request returns a request for up to n messages.
func (f *fetcher) request(n int) pullRequest {
	limits := &f.source.consumer.CachedInfo().Config

	request := pullRequest{
		Batch:    withinLimit(n, limits.MaxRequestBatch),
		MaxBytes: withinLimit(max(f.cfg.MaxBufferedBytes/4, 1), limits.MaxRequestMaxBytes),
		Expires:  f.source.requestTimeout(),
		PinID:    f.pinID,
	}
	if len(limits.PriorityGroups) > 0 {
		request.Group = limits.PriorityGroups[0]
	}

	// A message larger than MaxBytes causes an empty response. In case that was the reason, ask for a
	// single message of any size.
	if f.wasEmpty {
		request.Batch = 1
		request.MaxBytes = 0
	}

	return request
}

// requestTimeout returns how long a pull request may wait for messages. JetStream unpins a client that
// sends no request for PinnedTTL, so the timeout is at most half of that.
func (s *source) requestTimeout() time.Duration {
	limits := &s.consumer.CachedInfo().Config
	timeout := withinLimit(s.fetchTimeout, limits.MaxRequestExpires)

	return withinLimit(timeout, limits.PinnedTTL/2)
}

// withinLimit caps value at a JetStream limit, which is unset unless it is positive.
func withinLimit[T int | time.Duration](value, limit T) T {
	if limit > 0 {
		return min(value, limit)
	}

	return value
}

// isStripped reports whether JetStream has removed the body of a message, because an operator has set
// headers_only since the consumer's settings were last checked.
func isStripped(msg *nats.Msg) bool {
	size := msg.Header.Get(headersOnlyHeader)
	return len(msg.Data) == 0 && size != "" && size != "0"
}
