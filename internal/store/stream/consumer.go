package stream

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// Consumer is a durable consumer of a stream.
type Consumer struct {
	info *jetstream.ConsumerInfo
}

// Consumers lists the durable consumers of a stream by name.
func (c *Client) Consumers(ctx context.Context, name string) ([]Consumer, error) {
	infos, err := c.listConsumers(ctx, name)
	if err != nil {
		return nil, err
	}

	var consumers []Consumer

	for _, info := range infos {
		if info.Config.Durable != "" {
			consumers = append(consumers, Consumer{info})
		}
	}

	slices.SortFunc(consumers, func(a, b Consumer) int { return cmp.Compare(a.Name(), b.Name()) })

	return consumers, nil
}

func (c *Client) listConsumers(ctx context.Context, name string) ([]*jetstream.ConsumerInfo, error) {
	return retry(ctx, c.retrier, func() ([]*jetstream.ConsumerInfo, error) { return c.ListConsumers(ctx, name) })
}

// Name returns the durable name.
func (c Consumer) Name() string {
	return c.info.Name
}

// Backlog returns the number of matching messages that the consumer has yet to receive or to acknowledge.
func (c Consumer) Backlog() uint64 {
	return c.info.NumPending + uint64(c.info.NumAckPending)
}

// Matches reports whether the consumer's filter includes a subject.
func (c Consumer) Matches(subject string) bool {
	filters := c.info.Config.FilterSubjects
	if len(filters) == 0 {
		filters = []string{cmp.Or(c.info.Config.FilterSubject, ">")}
	}

	return slices.ContainsFunc(filters, func(filter string) bool { return wire.SubjectMatches(filter, subject) })
}

// HasAcknowledged reports whether the consumer has acknowledged a message that matches its filter,
// or returns nil if that cannot be told.
//
// The server reports only the acknowledgement floor, up to which nothing is pending, the highest
// sequence that it has delivered, and the number of pending messages. With a floor of 10, 15
// delivered and 2 pending, 10 is acknowledged, 11 and 16 are not, and 12 to 15 may be either.
func (c Consumer) HasAcknowledged(sequence uint64, storedAt time.Time) *bool {
	info := c.info

	// The server stops waiting for a message that has used up its deliveries.
	mayHaveGivenUp := info.Config.MaxDeliver > 0 && (info.NumRedelivered > 0 || info.Config.MaxDeliver == 1)

	switch {
	case sequence > info.Delivered.Stream:
		return new(false)
	case info.Config.AckPolicy == jetstream.AckNonePolicy, mayHaveGivenUp, c.mayStartAfter(sequence, storedAt):
		return nil
	case sequence <= info.AckFloor.Stream, info.NumAckPending == 0:
		return new(true)
	case sequence == info.AckFloor.Stream+1, info.Config.AckPolicy == jetstream.AckAllPolicy:
		return new(false)
	case uint64(info.NumAckPending) >= info.Delivered.Consumer-info.AckFloor.Consumer:
		// Everything that was delivered after the floor is pending.
		return new(false)
	default:
		return nil
	}
}

// mayStartAfter reports whether the consumer's deliver policy may have passed over a message.
func (c Consumer) mayStartAfter(sequence uint64, storedAt time.Time) bool {
	switch cfg := c.info.Config; cfg.DeliverPolicy {
	case jetstream.DeliverAllPolicy:
		return false
	case jetstream.DeliverByStartSequencePolicy:
		return sequence < cfg.OptStartSeq
	case jetstream.DeliverByStartTimePolicy:
		return cfg.OptStartTime == nil || storedAt.Before(*cfg.OptStartTime)
	default:
		return storedAt.Before(c.info.Created)
	}
}

// LaggingConsumer is a consumer that had not acknowledged messages which the stream has dropped.
type LaggingConsumer struct {
	Name string

	// Dropped is the number of dropped messages above the consumer's acknowledgement floor.
	Dropped uint64

	// Filtered reports whether the consumer has a subject filter. The server cannot tell how many
	// of the dropped messages matched it.
	Filtered bool
}

// ConsumersBehind returns the consumers that had not acknowledged all messages before firstSeq.
func (c *Client) ConsumersBehind(ctx context.Context, streamName string, firstSeq uint64) ([]LaggingConsumer, error) {
	consumers, err := c.listConsumers(ctx, streamName)
	if err != nil {
		return nil, err
	}

	var lagging []LaggingConsumer

	for _, consumer := range consumers {
		firstUnacked := consumer.AckFloor.Stream + 1
		if firstUnacked >= firstSeq || consumer.Config.AckPolicy == jetstream.AckNonePolicy {
			continue
		}

		lagging = append(lagging, LaggingConsumer{
			Name:     consumer.Name,
			Dropped:  firstSeq - firstUnacked,
			Filtered: consumer.Config.FilterSubject != "" || len(consumer.Config.FilterSubjects) > 0,
		})
	}

	return lagging, nil
}
