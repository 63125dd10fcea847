package testenv

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// Message is a message stored in a stream.
type Message struct {
	Subject  string
	Header   nats.Header
	Data     []byte
	Sequence uint64
	StoredAt time.Time
}

// MessageIDs returns the Nats-Msg-Id of each message.
func MessageIDs(messages []Message) []string {
	ids := make([]string, len(messages))
	for i, m := range messages {
		ids[i] = m.Header.Get(nats.MsgIdHdr)
	}

	return ids
}

// DumpStream returns all messages currently in a stream.
func DumpStream(tb testing.TB, natsURL, stream string) []Message {
	tb.Helper()

	const headersOnly = false
	return dump(tb, natsURL, stream, headersOnly)
}

// DumpHeaders is like DumpStream but omits the payloads, for large streams.
func DumpHeaders(tb testing.TB, natsURL, stream string) []Message {
	tb.Helper()

	const headersOnly = true
	return dump(tb, natsURL, stream, headersOnly)
}

func dump(tb testing.TB, natsURL, name string, headersOnly bool) (messages []Message) {
	tb.Helper()

	js := JetStream(tb, natsURL)

	// A cluster does not respond during a leader election.
	Eventually(tb, 4*Timeout, func() (err error) {
		messages, err = readStream(Context(tb, Timeout), js, name, headersOnly)
		return err
	})

	return messages
}

func readStream(ctx context.Context, js jetstream.JetStream, name string, headersOnly bool) ([]Message, error) {
	const maxBatch = 10_000

	stream, err := js.Stream(ctx, name)
	if err != nil {
		return nil, err
	}

	consumer, err := stream.OrderedConsumer(ctx, jetstream.OrderedConsumerConfig{HeadersOnly: headersOnly})
	if err != nil {
		return nil, err
	}

	var messages []Message
	total := int(stream.CachedInfo().State.Msgs)
	for len(messages) < total {
		batch, err := consumer.Fetch(min(total-len(messages), maxBatch), jetstream.FetchMaxWait(Timeout/6))
		if err != nil {
			return nil, err
		}

		before := len(messages)
		for msg := range batch.Messages() {
			meta, err := msg.Metadata()
			if err != nil {
				return nil, err
			}

			messages = append(messages, Message{
				Subject:  msg.Subject(),
				Header:   msg.Headers(),
				Data:     msg.Data(),
				Sequence: meta.Sequence.Stream,
				StoredAt: meta.Timestamp,
			})
		}

		if len(messages) == before {
			return nil, fmt.Errorf("stream %s returned %d of %d messages: %w", name, before, total, batch.Error())
		}
	}

	return messages, nil
}
