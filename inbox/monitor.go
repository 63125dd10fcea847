package inbox

import (
	"context"
	"fmt"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

const monitorInterval = 30 * time.Second

// monitor reports the problems for which JetStream returns no error: the consumer is paused, it has
// reached max_ack_pending, or the stream's retention has removed messages before they were delivered.
type monitor struct {
	cfg      *Config
	source   *source
	interval time.Duration
	previous *jetstream.ConsumerInfo // from the last successful inspection, or nil
}

// run inspects the JetStream consumer until ctx is done, and stops Run if it has become unusable.
func (m *monitor) run(ctx context.Context, stop context.CancelCauseFunc) {
	for sleepWithJitter(ctx, m.interval) {
		// Other errors are outages, which the loop that fetches messages logs already.
		if err := m.inspect(ctx); isFatal(err) {
			stop(err)
		}
	}
}

func (m *monitor) inspect(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, infoTimeout)
	defer cancel()

	// The stream is read before the consumer. In the opposite order, messages that are delivered and
	// removed in between would appear unread.
	stream, err := m.source.js.Stream(ctx, m.cfg.Stream)
	if err != nil {
		return fmt.Errorf("read stream %s: %w", m.cfg.Stream, err)
	}

	info, err := m.source.refreshInfo(ctx)
	if err != nil {
		return err
	}

	if err := m.warnIfRemoved(ctx, stream, info); err != nil {
		return err
	}

	m.warnIfStalled(info)
	m.previous = info

	return nil
}

// warnIfRemoved reports messages that left the stream before they were delivered. With a filter, it
// is no longer known whether they matched. The stream's cached information must be older than info.
func (m *monitor) warnIfRemoved(ctx context.Context, stream jetstream.Stream, info *jetstream.ConsumerInfo) error {
	first := stream.CachedInfo().State.FirstSeq

	// The consumer is behind if it has been delivered up to 100, say, and the stream begins at 150.
	// That means something only with the limits policy: the others routinely remove what does not
	// match this consumer's filter.
	keepsAll := stream.CachedInfo().Config.Retention == jetstream.LimitsPolicy
	behind := keepsAll && first > info.Delivered.Stream+1

	// A pull or a purge moves the consumer past the removed messages, so that it no longer looks
	// behind. But the sum of delivered and pending messages, which otherwise only grows, has then
	// shrunk.
	previous := m.previous
	shrunk := previous != nil && info.Delivered.Consumer+info.NumPending < previous.Delivered.Consumer+previous.NumPending
	hasMissed := false

	if shrunk {
		// The messages may have been removed after the stream was read.
		current, err := stream.Info(ctx)
		if err != nil {
			return fmt.Errorf("read stream %s: %w", m.cfg.Stream, err)
		}

		first = current.State.FirstSeq
		hasMissed = first > previous.Delivered.Stream+1
	}

	if behind || hasMissed {
		m.cfg.Logger.Warn("the stream's retention may have removed unread events: replay them, and raise its limits",
			"first_sequence", first)
	}

	return nil
}

func (m *monitor) warnIfStalled(info *jetstream.ConsumerInfo) {
	if info.Paused {
		m.cfg.Logger.Warn("the JetStream consumer is paused", "remaining", info.PauseRemaining)
	}

	limit := info.Config.MaxAckPending
	full := limit > 0 && info.NumAckPending >= limit && info.NumPending > 0
	stuck := m.previous != nil && m.previous.Delivered.Stream == info.Delivered.Stream

	if full && stuck {
		m.cfg.Logger.Warn("max_ack_pending is reached: new events wait until earlier ones are acknowledged", "limit", limit)
	}
}
