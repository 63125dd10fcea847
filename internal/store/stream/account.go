package stream

import (
	"context"
	"fmt"
	"math"

	"github.com/outbox-cdc/outbox-cdc/sink"
)

// StorageLimits are an account's limits on a file stream. Sizes are in bytes per replica, and
// math.MaxInt64 if there is no limit.
type StorageLimits struct {
	// MaxBytesRequired reports whether the account rejects a stream without max_bytes.
	MaxBytesRequired bool

	// Quota is the storage of all streams together.
	Quota int64

	// Available is the largest max_bytes that a new stream can have.
	Available int64
}

// StorageLimits returns the limits on a stream with the given number of replicas, at least 1. It
// reports none if the account's information is unavailable.
func (c *Client) StorageLimits(ctx context.Context, replicas int) StorageLimits {
	limits := StorageLimits{Quota: math.MaxInt64, Available: math.MaxInt64}

	account, err := c.AccountInfo(ctx)
	if err != nil {
		return limits
	}

	// An account may have separate limits, called tiers, for each number of replicas. Tier R3 counts
	// a stream of 1 GB as 1 GB, whereas an account without tiers counts its three replicas as 3 GB.
	copies := int64(1)
	tier, tiered := account.Tiers[fmt.Sprintf("R%d", replicas)]
	if !tiered {
		tier = account.Tier
		copies = int64(replicas)
	}

	limits.MaxBytesRequired = tier.Limits.MaxBytesRequired
	if quota := tier.Limits.MaxStore; quota > 0 {
		reserved := int64(tier.ReservedStore)
		limits.Quota = quota / copies
		limits.Available = max(0, quota-reserved) / copies
	}
	if perStream := tier.Limits.StoreMaxStreamBytes; perStream > 0 {
		limits.Available = min(limits.Available, perStream)
	}

	return limits
}

// JetStreamVersion returns the oldest release series with the features of the server that creates
// streams. That need not be the connected server: a leaf node can forward requests to a hub of
// another version. The connected server's version is therefore only the fallback.
func (c *Client) JetStreamVersion(ctx context.Context) sink.ServerVersion {
	account, err := c.AccountInfo(ctx)
	if err != nil {
		return sink.ServerVersion(c.JetStream().Conn().ConnectedServerVersion())
	}

	// The levels are the values of JSApiLevel in nats-server.
	switch account.API.Level {
	case 0:
		return sink.LegacyVersion
	case 1:
		return "2.11"
	case 2, 3:
		return "2.12"
	default:
		return "2.14"
	}
}
