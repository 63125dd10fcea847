package stream

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

// Spec describes a stream to create. It always has file storage and limits retention, and
// discards its oldest messages when it reaches a limit.
type Spec struct {
	Name     string
	Subjects []string

	// Replicas defaults to 1.
	Replicas int

	// DuplicateWindow defaults to the server's setting.
	DuplicateWindow time.Duration

	// MaxAge and MaxBytes default to unlimited.
	MaxAge   time.Duration
	MaxBytes int64

	// AllowBatched enables [sink.ModeFastBatch], and AllowAtomic enables [sink.ModeAtomicBatch].
	AllowBatched bool
	AllowAtomic  bool
}

func (s Spec) config() jetstream.StreamConfig {
	const unlimited = -1

	return jetstream.StreamConfig{
		Name:               s.Name,
		Subjects:           s.Subjects,
		Retention:          jetstream.LimitsPolicy,
		Storage:            jetstream.FileStorage,
		Discard:            jetstream.DiscardOld,
		Replicas:           max(1, s.Replicas),
		MaxAge:             s.MaxAge,
		MaxBytes:           cmp.Or(s.MaxBytes, unlimited),
		MaxMsgs:            unlimited,
		MaxMsgsPerSubject:  unlimited,
		MaxMsgSize:         unlimited,
		MaxConsumers:       unlimited,
		Duplicates:         s.DuplicateWindow,
		AllowDirect:        true,
		AllowBatchPublish:  s.AllowBatched,
		AllowAtomicPublish: s.AllowAtomic,
	}
}

// JSON returns the indented configuration in the format of the JetStream API.
func (s Spec) JSON() ([]byte, error) {
	return encode(s.config())
}

// CreateStream creates a stream. It also succeeds if an identical stream exists.
func (c *Client) CreateStream(ctx context.Context, spec Spec) error {
	err := c.requestStream(ctx, spec)

	// A cluster that has just formed sometimes creates the stream, but loses the response. That has
	// been observed with nats-server 2.12.
	if errors.Is(err, context.DeadlineExceeded) {
		err = c.requestStream(ctx, spec)
	}

	return err
}

func (c *Client) requestStream(ctx context.Context, spec Spec) error {
	return c.Do(ctx, fmt.Sprintf("create stream %q", spec.Name), func(ctx context.Context, js jetstream.JetStream) error {
		_, err := js.CreateStream(ctx, spec.config())

		return err
	})
}

// StreamsCovering returns the names of the streams whose subjects overlap a filter.
func (c *Client) StreamsCovering(ctx context.Context, filter string) ([]string, error) {
	var names []string

	err := c.Do(ctx, fmt.Sprintf("list streams on %q", filter), func(ctx context.Context, js jetstream.JetStream) error {
		names = nil // An earlier attempt may have listed some.

		lister := js.StreamNames(ctx, jetstream.WithStreamListSubject(filter))
		for name := range lister.Name() {
			names = append(names, name)
		}

		return lister.Err()
	})
	if err != nil {
		return nil, err
	}

	return names, nil
}
