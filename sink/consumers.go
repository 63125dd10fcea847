package sink

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// consumerListing connects a request for the list of consumers with the server's separate report that it is denied.
type consumerListing struct {
	// mu serializes the requests.
	mu sync.Mutex

	// abort cancels the most recent request. It is nil before the first.
	abort atomic.Pointer[context.CancelCauseFunc]
}

// ListConsumers returns the consumers of a stream. The permission for this request is optional: without it, the
// request fails at once, and [Client.WrapError] does not blame later failures on its absence.
func (c *Client) ListConsumers(ctx context.Context, name string) ([]*jetstream.ConsumerInfo, error) {
	c.listing.mu.Lock()
	defer c.listing.mu.Unlock()

	ctx, abort := context.WithCancelCause(ctx)
	defer abort(nil)

	c.listing.abort.Store(&abort)

	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	defer cancel()

	op := fmt.Sprintf("list consumers of stream %q", name)

	stream, err := c.js.Stream(ctx, name)
	if err != nil {
		return nil, c.WrapError(op, err)
	}

	var consumers []*jetstream.ConsumerInfo

	lister := stream.ListConsumers(ctx)
	for info := range lister.Info() {
		consumers = append(consumers, info)
	}

	if cause := context.Cause(ctx); errors.Is(cause, nats.ErrPermissionViolation) {
		return nil, &Error{op: op, kind: errPermission, cause: cause}
	}
	if err := lister.Err(); err != nil {
		return nil, c.WrapError(op, err)
	}

	return consumers, nil
}

// claimViolation aborts the request if err is a permission violation that it caused. nats.go reports the subject
// only as text.
func (l *consumerListing) claimViolation(err error) bool {
	isDenied := errors.Is(err, nats.ErrPermissionViolation) && strings.Contains(err.Error(), ".API.CONSUMER.LIST.")

	abort := l.abort.Load()
	if abort == nil || !isDenied {
		return false
	}

	(*abort)(err)

	return true
}
