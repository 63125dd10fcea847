package inbox

import (
	"context"
	"errors"
	"log/slog"

	"github.com/nats-io/nats.go"
)

// reload reads the content of evicted jobs back from the stream.
//
// With Config.Ordered, a process has to keep pulling even if its buffer is full, or JetStream would
// switch to another process. The queue then evicts the header and body of a new message, and keeps
// only its place in line. The worker calls reload when it is that message's turn.
//
// If a message cannot be read, reload removes or postpones its job and returns false. The caller must
// then return the batch to the queue unhandled.
func (c *Consumer) reload(ctx context.Context, jobs []*job) bool {
	for _, j := range jobs {
		if !j.evicted {
			continue
		}

		err := c.source.reloadOne(ctx, j)
		switch {
		case err == nil:
			continue

		case errors.Is(err, nats.ErrMsgNotFound):
			c.cfg.logEvent(ctx, slog.LevelWarn, "the stream has removed an event before it was handled", &j.event)
			c.queue.remove(j)

		case ctx.Err() == nil:
			c.cfg.logEvent(ctx, slog.LevelWarn, "cannot read the event from the stream", &j.event, slog.Any("error", err))
			c.queue.postpone(j, fetchRetryInterval, stallNATS)
		}

		return false
	}

	return true
}

// reloadOne restores the content of j.event, or returns nats.ErrMsgNotFound if the stream no longer has it.
func (s *source) reloadOne(ctx context.Context, j *job) error {
	msg, err := s.getMessage(ctx, j.event.StreamSequence)
	if err != nil {
		return err
	}

	// A stream that was rolled back reuses its sequence numbers.
	stored := decode(msg.Subject, msg.Header, msg.Data)
	if stored.ID != "" && stored.ID != j.event.ID {
		return nats.ErrMsgNotFound
	}

	j.event.Header = stored.Header
	j.event.Payload = stored.Payload
	j.event.body = stored.body

	return nil
}

// getMessage reads a message from the stream's leader. Package jetstream would prefer a direct get,
// which a replica that is lagging may answer with "not found".
func (s *source) getMessage(ctx context.Context, sequence uint64) (*nats.RawStreamMsg, error) {
	ctx, cancel := context.WithTimeout(ctx, infoTimeout)
	defer cancel()

	options := s.js.Options()
	js, err := s.js.Conn().JetStream(nats.APIPrefix(options.APIPrefix), nats.Domain(options.Domain))
	if err != nil {
		return nil, err
	}

	return js.GetMsg(s.cfg.Stream, sequence, nats.Context(ctx))
}
