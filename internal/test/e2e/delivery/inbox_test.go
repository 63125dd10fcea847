package delivery

import (
	"context"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// A replicated consumer can end a response before it has sent the messages. If any were dropped,
// they would be redelivered only after the ack wait, long after this test has timed out.
func TestInboxDropsNothingFromAReplicatedConsumer(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const events = 2000

	c := e2e.NewNATSCluster(t, func(*jetstream.StreamConfig) {})
	c.Run("migrate", "up", "--inbox").WaitExit(0, testenv.Timeout)
	c.StartStreaming()
	c.InsertTx("a", events)
	c.WaitConfirmed()

	// Depending on the buffer, a response ends at its message count or at its byte limit.
	for name, cfg := range map[string]inbox.Config{
		"count":   {},
		"bytes":   {MaxBufferedBytes: 256 << 10},
		"ordered": {Ordered: true},
	} {
		cfg.Name = name
		cfg.AckWait = time.Hour
		c.RunInbox(cfg, func(context.Context, pgx.Tx, inbox.Event) error { return nil })

		testenv.Eventually(t, 2*testenv.Timeout, func() error {
			handled := c.Value("SELECT count(*) FROM inbox WHERE consumer = $1", name)
			if handled != strconv.Itoa(events) {
				return fmt.Errorf("consumer %s has handled %s events, want %d", name, handled, events)
			}
			return nil
		})
	}
}

func TestInboxTellsEqualSerialIDsApart(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	natsURL := testenv.NATS(t).URL()
	orders := e2e.NewOutbox(t, natsURL, e2e.WithTable(e2e.CreateSerialTableSQL), e2e.DefinedWith("--source", "outbox"))
	refunds := e2e.NewOutbox(t, natsURL, e2e.WithTable(e2e.CreateSerialTableSQL), e2e.DefinedWith("--source", "outbox"))
	orders.Succeed("migrate", "up", "--inbox")

	for _, o := range []*e2e.Outbox{orders, refunds} {
		o.StartStreaming()
		o.Insert("a", 3)
		o.WaitMessageCount(3)
	}

	// Neither a replay nor another stream with the same messages adds an event.
	orders.Succeed("replay", "--event-id", "1")

	js := testenv.JetStream(t, natsURL)
	sources := []*jetstream.StreamSource{{Name: orders.Stream}, {Name: refunds.Stream}}
	if _, err := js.CreateStream(t.Context(), jetstream.StreamConfig{Name: "BOTH", Sources: sources}); err != nil {
		t.Fatal(err)
	}

	for stream, messages := range map[string]uint64{orders.Stream: 4, refunds.Stream: 3, "BOTH": 7} {
		billing := *orders
		billing.Stream = stream
		billing.RunInbox(inbox.Config{Name: "billing"}, inbox.Ignore)

		testenv.Eventually(t, testenv.Timeout, func() error {
			consumer, err := js.Consumer(t.Context(), stream, "billing")
			if err == nil && consumer.CachedInfo().AckFloor.Stream < messages {
				return fmt.Errorf("stream %s has unacknowledged messages", stream)
			}
			return err
		})
	}

	orders.ExpectValue("6", "SELECT count(*) FROM inbox")
}
