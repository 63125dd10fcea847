package stream_test

import (
	"os"
	"slices"
	"testing"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

func TestMain(m *testing.M) {
	os.Exit(testenv.Main(m))
}

func TestScanOmitsDeletedMessages(t *testing.T) {
	ctx := testenv.Context(t, testenv.Timeout)

	client, err := stream.Dial(ctx, sink.ClientConfig{URL: testenv.NATS(t).URL()})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()

	reader, err := client.JetStream().CreateStream(ctx, jetstream.StreamConfig{Name: "EVENTS", Subjects: []string{"events"}})
	if err != nil {
		t.Fatal(err)
	}

	for _, id := range []string{"e1", "e2", "e3", "e4", "e5"} {
		msg := &nats.Msg{Subject: "events", Header: nats.Header{wire.HeaderEventID: {id}}}
		if _, err := client.JetStream().PublishMsg(ctx, msg); err != nil {
			t.Fatal(err)
		}
	}

	for _, sequence := range []uint64{1, 3, 5} {
		if err := reader.DeleteMsg(ctx, sequence); err != nil {
			t.Fatal(err)
		}
	}

	var got []string
	err = client.Reader("EVENTS").Scan(ctx, 1, 5, func(m *stream.MessageInfo) error {
		got = append(got, m.EventID)
		return nil
	})
	if want := []string{"e2", "e4"}; err != nil || !slices.Equal(got, want) {
		t.Errorf("got %q, %v; want %q", got, err, want)
	}
}

// Another account exports the JetStream API, so requests work, but the messages of a push consumer do not arrive.
func TestScanAbandonsASilentConsumer(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const (
		messages = 100
		accounts = `accounts {
			OWNER { jetstream: enabled, users: [{user: owner, password: x}], exports: [{service: "$JS.API.>", response_type: stream}] }
			GUEST { users: [{user: guest, password: x}], imports: [{service: {account: OWNER, subject: "$JS.API.>"}, to: "$JS.owner.API.>"}] }
		}`
	)

	ctx := testenv.Context(t, testenv.Timeout)
	server := testenv.NATS(t, accounts)
	owner := testenv.JetStream(t, testenv.WithUser(t, server.URL(), "owner", "x"))

	if _, err := owner.CreateStream(ctx, jetstream.StreamConfig{Name: "EVENTS", Subjects: []string{"events"}}); err != nil {
		t.Fatal(err)
	}

	for range messages {
		if _, err := owner.Publish(ctx, "events", nil); err != nil {
			t.Fatal(err)
		}
	}

	guest, err := stream.Dial(ctx, sink.ClientConfig{URL: testenv.WithUser(t, server.URL(), "guest", "x"), Domain: "owner"})
	if err != nil {
		t.Fatal(err)
	}
	defer guest.Close()

	visited := 0

	err = guest.Reader("EVENTS").Scan(ctx, 1, messages, func(*stream.MessageInfo) error {
		visited++

		return nil
	})
	if err != nil || visited != messages {
		t.Errorf("visited %d messages with error %v, want %d", visited, err, messages)
	}
}
