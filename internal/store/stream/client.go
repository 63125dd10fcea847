package stream

import (
	"context"
	"errors"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Client adds administrative requests to a connection. It is safe for concurrent use.
type Client struct {
	*sink.Client

	retrier *retrier
}

// Dial connects like [sink.Dial]. The client retries nothing.
func Dial(ctx context.Context, cfg sink.ClientConfig) (*Client, error) {
	return DialWithRetry(ctx, cfg, RetryPolicy{})
}

// DialWithRetry is like [Dial], but applies a policy to the connection attempt and to the client's requests.
func DialWithRetry(ctx context.Context, cfg sink.ClientConfig, policy RetryPolicy) (*Client, error) {
	r := &retrier{RetryPolicy: policy}

	client, err := repeat(ctx, r, func() (*sink.Client, error) { return sink.Dial(ctx, cfg) })
	if err != nil {
		return nil, err
	}

	return &Client{Client: client, retrier: r}, nil
}

// StreamStatus is like [Reader.Status], but a missing stream is not an error; see [sink.StreamStatus.Exists].
func (c *Client) StreamStatus(ctx context.Context, name string) (sink.StreamStatus, error) {
	status, err := c.Reader(name).Status(ctx)
	if fault.Is(err, fault.CodeStreamMissing) {
		return status, nil
	}

	return status, err
}

// Do makes an idempotent request to the JetStream API under the client's [RetryPolicy]. Each attempt is limited to
// [sink.RequestTimeout]. The error is that of [sink.Client.WrapError] for the operation op.
func (c *Client) Do(ctx context.Context, op string, request func(context.Context, jetstream.JetStream) error) error {
	_, err := retry(ctx, c.retrier, func() (struct{}, error) {
		ctx, cancel := context.WithTimeout(ctx, sink.RequestTimeout)
		defer cancel()

		if err := request(ctx, c.JetStream()); err != nil {
			return struct{}{}, c.WrapError(op, err)
		}

		return struct{}{}, nil
	})

	return err
}

// IsConnected reports whether the connection is up, as opposed to being reestablished.
func (c *Client) IsConnected() bool {
	return c.JetStream().Conn().IsConnected()
}

// MayBeClustered reports whether JetStream may run on a cluster. Only an attempt to create a
// replicated stream can tell for certain.
func (c *Client) MayBeClustered() bool {
	js := c.JetStream()
	hasDomain := js.Options().APIPrefix != jetstream.DefaultAPIPrefix

	return hasDomain || js.Conn().ConnectedClusterName() != ""
}

// statusUnavailable is the status of the JetStream API while, for example, it has no leader.
const statusUnavailable = 503

// IsRejection reports whether the server considered a request and rejected it, as opposed to being
// unreachable or temporarily unavailable.
func IsRejection(err error) bool {
	apiErr, ok := errors.AsType[*jetstream.APIError](err)

	return ok && apiErr.Code != statusUnavailable
}
