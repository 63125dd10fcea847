package e2e

import (
	"context"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// A replicated consumer can end a response before it has sent the messages. If any were dropped,
// they would be redelivered only after the ack wait, long after this test has timed out.
func TestInboxDropsNothingFromAReplicatedConsumer(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const events = 2000

	c := newNATSCluster(t, func(*jetstream.StreamConfig) {})
	c.run("migrate", "up", "--inbox").WaitExit(0, testenv.Timeout)
	c.startStreaming()
	c.insertTx("a", events)
	c.waitConfirmed()

	// Depending on the buffer, a response ends at its message count or at its byte limit.
	for name, cfg := range map[string]inbox.Config{
		"count":   {},
		"bytes":   {MaxBufferedBytes: 256 << 10},
		"ordered": {Ordered: true},
	} {
		cfg.Name = name
		cfg.AckWait = time.Hour
		c.runInbox(cfg, func(context.Context, pgx.Tx, inbox.Event) error { return nil })

		testenv.Eventually(t, 2*testenv.Timeout, func() error {
			handled := c.value("SELECT count(*) FROM inbox WHERE consumer = $1", name)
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
	orders := newOutbox(t, natsURL, withTable(createSerialTableSQL), definedWith("--source", "outbox"))
	refunds := newOutbox(t, natsURL, withTable(createSerialTableSQL), definedWith("--source", "outbox"))
	orders.succeed("migrate", "up", "--inbox")

	for _, o := range []*outbox{orders, refunds} {
		o.startStreaming()
		o.insert("a", 3)
		o.waitMessageCount(3)
	}

	// Neither a replay nor another stream with the same messages adds an event.
	orders.succeed("replay", "--event-id", "1")

	js := testenv.JetStream(t, natsURL)
	sources := []*jetstream.StreamSource{{Name: orders.stream}, {Name: refunds.stream}}
	if _, err := js.CreateStream(t.Context(), jetstream.StreamConfig{Name: "BOTH", Sources: sources}); err != nil {
		t.Fatal(err)
	}

	for stream, messages := range map[string]uint64{orders.stream: 4, refunds.stream: 3, "BOTH": 7} {
		billing := *orders
		billing.stream = stream
		billing.runInbox(inbox.Config{Name: "billing"}, inbox.Ignore)

		testenv.Eventually(t, testenv.Timeout, func() error {
			consumer, err := js.Consumer(t.Context(), stream, "billing")
			if err == nil && consumer.CachedInfo().AckFloor.Stream < messages {
				return fmt.Errorf("stream %s has unacknowledged messages", stream)
			}
			return err
		})
	}

	orders.expectValue("6", "SELECT count(*) FROM inbox")
}
