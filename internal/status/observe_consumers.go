package status

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

const (
	maxConsumers = 10

	// consumersTimeout is short because a cluster holds the list back for 4 seconds if one consumer has no leader.
	consumersTimeout = time.Second

	// deniedRetryInterval is long because nats-server logs every permission violation.
	deniedRetryInterval = 5 * time.Minute
)

// Consumer describes a durable consumer of the outbox's stream.
type Consumer struct {
	Name string `json:"name"`

	// Backlog is the number of messages that the consumer has yet to receive or to acknowledge.
	Backlog uint64 `json:"backlog"`
}

// readConsumers returns the consumers with the largest backlogs, largest first, or nil if they cannot be listed.
// That is no error, because no verdict depends on them.
func (o *Observer) readConsumers(ctx context.Context, stream sink.StreamStatus) []Consumer {
	switch {
	case !stream.Exists:
		return nil
	case stream.Consumers == 0:
		return []Consumer{}
	case time.Now().Before(o.consumersDeniedUntil):
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, consumersTimeout)
	defer cancel()

	durables, err := o.client.Consumers(ctx, stream.Name)
	if fault.Is(err, fault.CodeNATSPermission) {
		o.consumersDeniedUntil = time.Now().Add(deniedRetryInterval)
	}
	if err != nil {
		return nil
	}

	consumers := make([]Consumer, 0, len(durables))
	for _, durable := range durables {
		consumers = append(consumers, Consumer{Name: durable.Name(), Backlog: durable.Backlog()})
	}

	slices.SortStableFunc(consumers, func(a, b Consumer) int { return cmp.Compare(b.Backlog, a.Backlog) })

	return consumers[:min(len(consumers), maxConsumers)]
}
