package stream

import (
	"context"
	"errors"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Client adds administrative requests to a connection. It is safe for concurrent use.
type Client struct {
	*sink.Client
}

// Dial connects like [sink.Dial].
func Dial(ctx context.Context, cfg sink.ClientConfig) (*Client, error) {
	client, err := sink.Dial(ctx, cfg)
	if err != nil {
		return nil, err
	}

	return &Client{Client: client}, nil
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
