package inbox

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// source is the durable JetStream consumer from which a Consumer pulls. It is created if it is
// missing. An existing one is never changed, but is rejected if its settings could lose or reorder
// events: with max_deliver, for example, JetStream would drop an event that keeps failing.
type source struct {
	cfg          *Config
	js           jetstream.JetStream
	durable      string // the name of the JetStream consumer
	fetchTimeout time.Duration

	// These are set by open.
	consumer    jetstream.Consumer
	permissions *permissionWatch

	lastCheck sourceCheck
}

const (
	ackWait       = 30 * time.Second
	maxAckPending = 10_000

	// orderedAckWait is shorter because all events wait this long after the active process is killed.
	orderedAckWait = 10 * time.Second

	pinnedGroup = "inbox"

	// errCodeMaxAckPending is JSConsumerMaxPendingAckExcessErrF of nats-server.
	errCodeMaxAckPending jetstream.ErrorCode = 10121
)

// open finds or creates the JetStream consumer, waiting out an outage of NATS. It returns nil
// if ctx is done first.
func (s *source) open(ctx context.Context, monitor *monitor) error {
	s.permissions = newPermissionWatch(s.js.Conn(), s.cfg.Stream, s.durable)

	for warned := false; ; warned = true {
		err := s.tryOpen(ctx, monitor)
		if err == nil || ctx.Err() != nil {
			return nil //nolint:nilerr // A shutdown is not a failure.
		}
		if isFatalAtStart(err) {
			return err
		}
		if err := s.permissions.check(); err != nil {
			return err
		}

		if !warned {
			s.cfg.Logger.Warn("the JetStream consumer cannot be opened: waiting for NATS", "error", err)
		}
		sleepWithJitter(ctx, fetchRetryInterval)
	}
}

func (s *source) tryOpen(ctx context.Context, monitor *monitor) error {
	consumer, err := s.findOrCreate(ctx)
	if err != nil {
		return fmt.Errorf("open JetStream consumer on stream %s: %w", s.cfg.Stream, err)
	}
	s.consumer = consumer

	// Look for messages that the stream has removed unread, before the first pull moves the consumer past them.
	if err := monitor.inspect(ctx); err != nil {
		return err
	}

	// An ordered consumer reads messages by sequence once its buffer overflows. If the NATS user may not
	// do that, fail now rather than under load.
	if s.cfg.Ordered {
		if _, err := s.getMessage(ctx, 1); err != nil && !errors.Is(err, nats.ErrMsgNotFound) {
			return fmt.Errorf("read a message of stream %s: %w", s.cfg.Stream, err)
		}
	}

	// Extra subjects are no error: to change the outbox's subject, an operator first adds the new one here.
	extra := uncoveredSubjects(filterSubjects(&consumer.CachedInfo().Config), s.cfg.Subjects)
	if len(s.cfg.Subjects) > 0 && len(extra) > 0 {
		s.cfg.Logger.Info("the JetStream consumer has subjects in addition to Config.Subjects: their events are handled too",
			"subjects", extra)
	}

	if threshold := consumer.CachedInfo().Config.InactiveThreshold; threshold > 0 {
		s.cfg.Logger.Warn("inactive_threshold is set: NATS deletes the consumer if no process pulls for that long",
			"threshold", threshold)
	}

	return nil
}

func (s *source) findOrCreate(ctx context.Context) (jetstream.Consumer, error) {
	ctx, cancel := context.WithTimeout(ctx, infoTimeout)
	defer cancel()

	consumer, err := s.js.Consumer(ctx, s.cfg.Stream, s.durable)
	if errors.Is(err, jetstream.ErrConsumerNotFound) {
		return s.create(ctx)
	}

	return consumer, err
}

// create creates the JetStream consumer. It never updates one that exists.
func (s *source) create(ctx context.Context) (jetstream.Consumer, error) {
	config := s.cfg.sourceConfig()

	consumer, err := s.js.CreateConsumer(ctx, s.cfg.Stream, config)
	if apiErr, ok := errors.AsType[*jetstream.APIError](err); ok && apiErr.ErrorCode == errCodeMaxAckPending {
		// The server's default respects the limits of the server, the account and the stream.
		config.MaxAckPending = 0
		consumer, err = s.js.CreateConsumer(ctx, s.cfg.Stream, config)
	}

	// Another replica, with other settings, may have been faster.
	if errors.Is(err, jetstream.ErrConsumerExists) {
		return s.js.Consumer(ctx, s.cfg.Stream, s.durable)
	}

	return consumer, err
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

		// JetStream switches to another process if the pinned one does not pull for PinnedTTL. A shorter TTL
		// would gain nothing, because the successor needs the redeliveries that follow the ack wait. It would
		// only let a brief pause cause a switch, whose redeliveries add the load that causes the next.
		config.PinnedTTL = c.AckWait
	}

	return config
}

// refreshInfo updates the cached limits of the JetStream consumer. It returns ErrInvalidConfig if the
// package's guarantees would not hold with its settings, which an operator can change at any time.
func (s *source) refreshInfo(ctx context.Context) (*jetstream.ConsumerInfo, error) {
	ctx, cancel := context.WithTimeout(ctx, infoTimeout)
	defer cancel()

	threshold := s.consumer.CachedInfo().Config.InactiveThreshold

	info, err := s.consumer.Info(ctx)
	if errors.Is(err, jetstream.ErrConsumerNotFound) && threshold > 0 {
		return nil, fmt.Errorf("%w: it had an inactive_threshold of %s", err, threshold)
	}
	if err != nil {
		return nil, err
	}

	if err := s.cfg.validateSource(&info.Config); err != nil {
		return nil, fmt.Errorf("%w: JetStream consumer on stream %s: %w: edit or delete the consumer",
			ErrInvalidConfig, info.Stream, err)
	}

	return info, nil
}

var errHeadersOnly = errors.New("headers_only is set, so events would have no payload")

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
	case len(uncoveredSubjects(c.Subjects, filter)) > 0:
		return fmt.Errorf("the filter subjects are %q, which omits %q of Config.Subjects", filter, uncoveredSubjects(c.Subjects, filter))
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

// uncoveredSubjects returns the subjects that none of the filters covers. For example, "a.>" covers "a.b" and "a.*".
func uncoveredSubjects(subjects, filters []string) []string {
	isCovered := func(subject string) bool {
		return slices.ContainsFunc(filters, func(filter string) bool { return wire.SubjectMatches(filter, subject) })
	}

	return slices.DeleteFunc(slices.Clone(subjects), isCovered)
}
