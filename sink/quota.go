package sink

import (
	"context"
	"time"
)

const (
	// quotaTimeout bounds the wait of a user who is not permitted to read the account's information.
	quotaTimeout = time.Second

	// noQuotaPeriod is how long an account without a known quota is assumed to stay that way.
	noQuotaPeriod = time.Minute
)

// atomicByteLimit returns the most bytes that the next atomic batch may contain.
//
// An unreplicated stream applies the account's storage quota to each message during the commit. It
// silently drops those that do not fit, stores smaller ones after them, and acknowledges the batch.
// A batch therefore has to stay well within the remaining quota.
func (p *Publisher) atomicByteLimit(ctx context.Context) int {
	if p.status.Replicas > 1 || time.Now().Before(p.noQuotaUntil) {
		return maxAtomicBytes
	}

	remaining, known := p.remainingQuota(ctx)
	if !known {
		p.noQuotaUntil = time.Now().Add(noQuotaPeriod)
		return maxAtomicBytes
	}

	// The rest is left for storage overhead and for the account's other publishers.
	return int(min(remaining/4, maxAtomicBytes))
}

// remainingQuota returns how many more bytes the account may store in an unreplicated stream.
func (p *Publisher) remainingQuota(ctx context.Context) (remaining int64, known bool) {
	ctx, cancel := context.WithTimeout(ctx, quotaTimeout)
	defer cancel()

	account, err := p.client.JetStream().AccountInfo(ctx)
	if err != nil {
		return 0, false
	}

	tier, tiered := account.Tiers["R1"]
	if !tiered {
		tier = account.Tier
	}

	if p.status.Storage == "memory" {
		return tier.Limits.MaxMemory - int64(tier.Memory), tier.Limits.MaxMemory > 0
	}

	return tier.Limits.MaxStore - int64(tier.Store), tier.Limits.MaxStore > 0
}
