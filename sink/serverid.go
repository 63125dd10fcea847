package sink

import (
	"context"
	"errors"
)

// A stream on a single server can lose acknowledged messages in a power failure. To tell that from a
// purge, the caller needs to know whether the server has restarted, and its ID shows that.

const opIdentify = "identify the stream's server"

// StreamServerID returns the current ID of the server that holds an unreplicated stream. A server
// has a new ID after every start.
//
// NATS tells a client only the ID of the connected server, so the ID is empty if the stream is on
// another one. In that case, the call blocks for up to [RequestTimeout].
func (c *Client) StreamServerID(ctx context.Context, stream StreamStatus) (string, error) {
	connectedID := c.nc.ConnectedServerId()
	isLocal := c.isConnectedTo(stream)

	// After a reconnect, the facts above may describe different servers.
	if connectedID == "" || connectedID != c.nc.ConnectedServerId() {
		return "", unreachable(opIdentify, errConnectionLost)
	}
	if isLocal {
		return connectedID, nil
	}

	// The names may differ only because the status is outdated.
	return "", c.confirmLeader(ctx, stream)
}

// isConnectedTo reports whether the connected server leads the stream. Server names are unique only
// among the JetStream servers of one domain.
func (c *Client) isConnectedTo(stream StreamStatus) bool {
	hasJetStream, _ := c.nc.ConnectedServerJetStream()
	isInDomain := hasJetStream && stream.domain == c.nc.ConnectedDomain()

	return isInDomain && stream.Leader == c.nc.ConnectedServerName()
}

// confirmLeader fails unless the stream is available and still has the same leader. A server without
// a configured name has a new one after every start.
func (c *Client) confirmLeader(ctx context.Context, stream StreamStatus) error {
	current, err := c.LeaderStatus(ctx, stream.Name)
	if err != nil {
		return err
	}
	if current.Leader != stream.Leader {
		return unreachable(opIdentify, errors.New("the stream's leader has changed"))
	}

	return nil
}
