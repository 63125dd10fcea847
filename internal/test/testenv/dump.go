package testenv

import (
	"fmt"
	"testing"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// Message is one message as a stream holds it.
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

// DumpStream returns all messages that a stream holds now.
func DumpStream(tb testing.TB, natsURL, stream string) []Message {
	tb.Helper()
	return dump(tb, natsURL, stream, false)
}

// DumpHeaders is DumpStream without the data, for large streams.
func DumpHeaders(tb testing.TB, natsURL, stream string) []Message {
	tb.Helper()
	return dump(tb, natsURL, stream, true)
}

func dump(tb testing.TB, natsURL, name string, headersOnly bool) (messages []Message) {
	tb.Helper()
	js := JetStream(tb, natsURL)
	Eventually(tb, 4*Deadline, func() error { // a cluster that elects a leader does not answer
		ctx := Context(tb, Deadline)
		stream, err := js.Stream(ctx, name)
		if err != nil {
			return err
		}
		consumer, err := stream.OrderedConsumer(ctx, jetstream.OrderedConsumerConfig{HeadersOnly: headersOnly})
		if err != nil {
			return err
		}
		messages = nil
		for stored := int(stream.CachedInfo().State.Msgs); len(messages) < stored; {
			batch, err := consumer.Fetch(min(stored-len(messages), 10_000), jetstream.FetchMaxWait(Deadline/6))
			if err != nil {
				return err
			}
			before := len(messages)
			for msg := range batch.Messages() {
				meta, err := msg.Metadata()
				if err != nil {
					return err
				}
				messages = append(messages, Message{msg.Subject(), msg.Headers(), msg.Data(), meta.Sequence.Stream, meta.Timestamp})
			}
			if len(messages) == before {
				return fmt.Errorf("stream %s gave %d of %d messages: %w", name, before, stored, batch.Error())
			}
		}
		return nil
	})
	return messages
}
