package sink

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// This file tells apart why a request can go unserved: the server is unreachable, JetStream has no leader, or the
// stream has a leader that does not do its work. Each calls for another step of the operator.

const (
	errorCodeNoPeers            jetstream.ErrorCode = 10005
	errorCodeClusterUnavailable jetstream.ErrorCode = 10008
	errorCodeStreamOffline      jetstream.ErrorCode = 10118
)

// silenceCheckTimeout limits the request that shows whether the leader of a silent stream is reachable.
const silenceCheckTimeout = time.Second

// IsUnavailable reports whether err is an *[Error] that an election or a server's restart can cause, so that the
// same request may succeed shortly. Exhausted storage, for example, is not.
func IsUnavailable(err error) bool {
	failure, ok := errors.AsType[*Error](err)
	if !ok {
		return false
	}

	// Only the description tells a cluster that is too small from one whose servers are down.
	if apiErr, ok := errors.AsType[*jetstream.APIError](failure); ok && apiErr.ErrorCode == errorCodeNoPeers {
		return strings.Contains(apiErr.Description, "peer offline")
	}

	return errors.Is(failure, errUnreachable) || errors.Is(failure, errHandshake) ||
		errors.Is(failure, errConnectionLimit) || errors.Is(failure, errSilentStream)
}

// suggestsElection reports whether the error of a request is typical of a cluster without a leader. For the first
// seconds, no server knows that the leader is gone, so none responds.
func (c *Client) suggestsElection(err error) bool {
	if apiErr, ok := errors.AsType[*jetstream.APIError](err); ok {
		return apiErr.ErrorCode == errorCodeClusterUnavailable || apiErr.ErrorCode == errorCodeStreamOffline
	}

	// The name is also empty while the connection is down.
	if c.nc.ConnectedClusterName() == "" {
		return false
	}

	if errors.Is(err, nats.ErrNoResponders) {
		hasJetStream, _ := c.nc.ConnectedServerJetStream()

		return hasJetStream
	}

	return errors.Is(err, context.DeadlineExceeded) || errors.Is(err, nats.ErrTimeout)
}

// explainSilence is like [Client.WrapError], for a message or request to which a stream has not responded. If the
// stream's leader still reports its status, NATS is not unreachable, and the error names that server.
func (c *Client) explainSilence(ctx context.Context, op, stream string, cause error) error {
	failure := c.WrapError(op, cause)
	if !errors.Is(failure, errUnreachable) || ctx.Err() != nil {
		return failure
	}

	ctx, cancel := context.WithTimeout(ctx, silenceCheckTimeout)
	defer cancel()

	status, err := c.LeaderStatus(ctx, stream)

	switch {
	case err == nil && status.Leader != "":
		return &Error{op: op, kind: errSilentStream, cause: &silenceError{leader: status.Leader, err: cause}}
	case fault.Is(err, fault.CodeStreamMissing):
		return err
	case errors.Is(err, errNoLeader):
		return &Error{op: op, kind: errNoLeader, cause: cause}
	default:
		return failure
	}
}

// silenceError is the cause of an error of the kind errSilentStream.
type silenceError struct {
	leader string
	err    error
}

func (e *silenceError) Error() string {
	return fmt.Sprintf("%v, although its leader %s is reachable", e.err, e.leader)
}

func (e *silenceError) hint() string {
	return fmt.Sprintf("if this persists, restart nats-server %s, which leads the stream; its log may show the cause", e.leader)
}
