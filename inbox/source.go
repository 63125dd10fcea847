package inbox

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// The source is the durable JetStream consumer from which a Consumer pulls. This file creates it if
// it is missing, and otherwise checks that its settings, which an operator may have chosen, keep the
// guarantees.

const (
	ackWait       = 30 * time.Second
	maxAckPending = 10_000

	// orderedAckWait is shorter because all events wait this long after the active process is killed.
	orderedAckWait = 10 * time.Second

	pinnedGroup = "inbox"

	// errCodeMaxAckPending is JSConsumerMaxPendingAckExcessErrF of nats-server.
	errCodeMaxAckPending jetstream.ErrorCode = 10121
)

// openSource sets c.source, waiting out an outage of NATS. It returns nil if ctx is done first.
func (c *Consumer) openSource(ctx context.Context, monitor *monitor) error {
	for warned := false; ; warned = true {
		err := c.tryOpenSource(ctx, monitor)
		if err == nil || ctx.Err() != nil {
			return nil //nolint:nilerr // A shutdown is not a failure.
		}
		if isRefusal(err) {
			return err
		}
		if err := c.permissions.check(); err != nil {
			return err
		}

		if !warned {
			c.cfg.Logger.Warn("the JetStream consumer cannot be opened: waiting for NATS", "error", err)
		}
		sleepWithJitter(ctx, fetchRetryInterval)
	}
}

func (c *Consumer) tryOpenSource(ctx context.Context, monitor *monitor) error {
	source, err := c.findOrCreateSource(ctx)
	if err != nil {
		return fmt.Errorf("open JetStream consumer on stream %s: %w", c.cfg.Stream, err)
	}
	c.source = source

	// The first pull would move the consumer past any messages that the stream has removed.
	if err := monitor.inspect(ctx); err != nil {
		return err
	}

	// A missing permission should surface now, rather than when the buffer overflows.
	if c.cfg.Ordered {
		if _, err := c.getMessage(ctx, 1); err != nil && !errors.Is(err, nats.ErrMsgNotFound) {
			return fmt.Errorf("read a message of stream %s: %w", c.cfg.Stream, err)
		}
	}

	// An operator adds a subject before the outbox changes to it.
	if extra := difference(filterSubjects(&source.CachedInfo().Config), c.cfg.Subjects); len(c.cfg.Subjects) > 0 && len(extra) > 0 {
		c.cfg.Logger.Info("the JetStream consumer has subjects in addition to Config.Subjects: their events are handled too",
			"subjects", extra)
	}

	if threshold := source.CachedInfo().Config.InactiveThreshold; threshold > 0 {
		c.cfg.Logger.Warn("inactive_threshold is set: NATS deletes the consumer if no process pulls for that long",
			"threshold", threshold)
	}

	return nil
}

func (c *Consumer) findOrCreateSource(ctx context.Context) (jetstream.Consumer, error) {
	ctx, cancel := context.WithTimeout(ctx, infoTimeout)
	defer cancel()

	source, err := c.js.Consumer(ctx, c.cfg.Stream, c.durable)
	if errors.Is(err, jetstream.ErrConsumerNotFound) {
		return c.createSource(ctx)
	}

	return source, err
}

// createSource creates the JetStream consumer. It never updates one that exists.
func (c *Consumer) createSource(ctx context.Context) (jetstream.Consumer, error) {
	config := c.cfg.sourceConfig()

	source, err := c.js.CreateConsumer(ctx, c.cfg.Stream, config)
	if apiErr, ok := errors.AsType[*jetstream.APIError](err); ok && apiErr.ErrorCode == errCodeMaxAckPending {
		// The server's default respects the limits of the server, the account and the stream.
		config.MaxAckPending = 0
		source, err = c.js.CreateConsumer(ctx, c.cfg.Stream, config)
	}

	// Another replica, with other settings, may have been faster.
	if errors.Is(err, jetstream.ErrConsumerExists) {
		return c.js.Consumer(ctx, c.cfg.Stream, c.durable)
	}

	return source, err
}

func (c *Config) sourceConfig() jetstream.ConsumerConfig {
	config := jetstream.ConsumerConfig{
		Durable:        c.Name,
		FilterSubjects: c.Subjects,
		AckPolicy:      jetstream.AckExplicitPolicy,
		AckWait:        c.AckWait,
		MaxDeliver:     -1,
		MaxAckPending:  maxAckPending,
	}

	if c.Ordered {
		config.PriorityPolicy = jetstream.PriorityPolicyPinned
		config.PriorityGroups = []string{pinnedGroup}

		// A successor has to wait for the ack wait of the held messages in any case. With a shorter pin, a brief stall
		// would cause a takeover, whose load would cause the next.
		config.PinnedTTL = c.AckWait
	}

	return config
}

// sourceInfo refreshes the cached limits of the JetStream consumer. It returns ErrInvalidConfig if the
// package's guarantees would not hold with its settings, which an operator can change at any time.
func (c *Consumer) sourceInfo(ctx context.Context) (*jetstream.ConsumerInfo, error) {
	ctx, cancel := context.WithTimeout(ctx, infoTimeout)
	defer cancel()

	threshold := c.source.CachedInfo().Config.InactiveThreshold

	info, err := c.source.Info(ctx)
	if errors.Is(err, jetstream.ErrConsumerNotFound) && threshold > 0 {
		return nil, fmt.Errorf("%w: it had an inactive_threshold of %s", err, threshold)
	}
	if err != nil {
		return nil, err
	}

	if err := c.cfg.validateSource(&info.Config); err != nil {
		return nil, fmt.Errorf("%w: JetStream consumer on stream %s: %w: edit or delete the consumer",
			ErrInvalidConfig, info.Stream, err)
	}

	return info, nil
}

func (c *Config) validateSource(source *jetstream.ConsumerConfig) error {
	filter := filterSubjects(source)

	switch {
	case source.AckPolicy != jetstream.AckExplicitPolicy:
		return fmt.Errorf("ack policy is %s, expected explicit", source.AckPolicy)
	case source.MaxDeliver > 0:
		return fmt.Errorf("max_deliver is %d, expected -1, or JetStream would drop events", source.MaxDeliver)
	case source.HeadersOnly:
		return errHeadersOnly
	case c.Ordered && source.PriorityPolicy != jetstream.PriorityPolicyPinned:
		return errors.New("Config.Ordered requires the pinned priority policy of nats-server 2.11")
	case !c.Ordered && source.PriorityPolicy != jetstream.PriorityPolicyNone:
		return errors.New("a priority policy is set but Config.Ordered is not")
	case len(difference(c.Subjects, filter)) > 0:
		return fmt.Errorf("the filter subjects are %q, which omits %q of Config.Subjects", filter, difference(c.Subjects, filter))
	default:
		return nil
	}
}

// filterSubjects returns a consumer's subjects, from whichever field holds them. Without a filter, it has all.
func filterSubjects(source *jetstream.ConsumerConfig) []string {
	switch {
	case source.FilterSubject != "":
		return []string{source.FilterSubject}
	case len(source.FilterSubjects) > 0:
		return source.FilterSubjects
	default:
		return []string{">"}
	}
}

// difference returns the subjects that none of the filters covers. For example, "a.>" covers "a.b" and "a.*".
func difference(subjects, filters []string) []string {
	isCovered := func(subject string) bool {
		return slices.ContainsFunc(filters, func(filter string) bool { return wire.SubjectMatches(filter, subject) })
	}

	return slices.DeleteFunc(slices.Clone(subjects), isCovered)
}

// isRefusal reports whether a JetStream request failed for a reason that waiting cannot fix.
func isRefusal(err error) bool {
	if isFatal(err) {
		return true
	}

	// The client's own errors, such as an invalid subject, have no API error.
	jsErr, ok := errors.AsType[jetstream.JetStreamError](err)
	if !ok {
		return false
	}

	apiErr := jsErr.APIError()
	if apiErr == nil || apiErr.ErrorCode == jetstream.JSErrCodeJetStreamNotEnabledForAccount {
		return true
	}

	return apiErr.Code != http.StatusServiceUnavailable && apiErr.Code != http.StatusTooManyRequests
}
