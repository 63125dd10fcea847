package stream_test

import (
	"log/slog"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// logFunc receives each log record.
type logFunc func()

func (f logFunc) Write(record []byte) (int, error) {
	f()

	return len(record), nil
}

// dialWithRetry creates the stream EVENTS. The client calls onOutage before its first retry in each outage.
func dialWithRetry(t *testing.T, server *testenv.NATSServer, timeout time.Duration, onOutage logFunc) *stream.Client {
	t.Helper()

	policy := stream.RetryPolicy{Timeout: timeout, Log: slog.New(slog.NewTextHandler(onOutage, nil))}

	client, err := stream.DialWithRetry(t.Context(), sink.ClientConfig{URL: server.URL()}, policy)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)

	if err := client.CreateStream(t.Context(), stream.Spec{Name: "EVENTS", Subjects: []string{"events"}}); err != nil {
		t.Fatal(err)
	}

	return client
}

func TestScanOutlastsARestart(t *testing.T) {
	testenv.Slow(t)

	// There are more messages than flow control lets the server send ahead.
	const messages = 50_000

	server := testenv.NATS(t)
	client := dialWithRetry(t, server, testenv.Timeout, server.Start)

	for i := 1; i <= messages; i++ {
		if _, err := client.JetStream().PublishAsync("events", nil); err != nil {
			t.Fatal(err)
		}
		if i%1000 == 0 {
			<-client.JetStream().PublishAsyncComplete()
		}
	}

	var visited uint64

	err := client.Reader("EVENTS").Scan(t.Context(), 1, messages, func(m *stream.MessageInfo) error {
		visited++
		if m.Sequence != visited {
			t.Fatalf("got message %d, want %d", m.Sequence, visited)
		}

		// The first message precedes the consumer, and the second comes from it.
		if visited <= 2 {
			server.Stop()
		}

		return nil
	})
	if err != nil || visited != messages {
		t.Errorf("got %d messages and %v, want %d", visited, err, messages)
	}
}

func TestRequestsShareTheRetryTimeout(t *testing.T) {
	testenv.Slow(t)

	var outages int

	server := testenv.NATS(t)
	client := dialWithRetry(t, server, 2*sink.RequestTimeout, func() { outages++ })
	server.Stop()

	for range 3 {
		if _, err := client.StreamStatus(t.Context(), "EVENTS"); !fault.Is(err, fault.CodeNATSUnreachable) {
			t.Errorf("got %v, want %s", err, fault.CodeNATSUnreachable)
		}
	}

	if outages != 1 {
		t.Errorf("the client has begun to retry %d times, want 1", outages)
	}
}

func TestExhaustedStorageIsNotRetried(t *testing.T) {
	client := dialWithRetry(t, testenv.NATS(t), testenv.Timeout, func() { t.Fatal("the client retries") })

	if err := client.CreateStream(t.Context(), stream.Spec{Name: "HUGE", MaxBytes: 1 << 60}); !stream.IsRejection(err) {
		t.Errorf("got %v, want a rejection", err)
	}
}
