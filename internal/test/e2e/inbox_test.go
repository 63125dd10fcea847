package e2e

import (
	"context"
	"fmt"
	"log/slog"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// A replicated consumer can end a response before it has sent the messages. If any were dropped,
// they would be redelivered only after the ack wait, long after this test has timed out.
//
//test:slow
func TestInboxDropsNothingFromAReplicatedConsumer(t *testing.T) {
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

// runInbox runs an inbox consumer of the outbox's stream until the test ends.
func (o *outbox) runInbox(cfg inbox.Config, handler inbox.Handler) {
	o.tb.Helper()

	ctx := o.tb.Context()

	pool, err := pgxpool.New(ctx, o.databaseURL)
	if err != nil {
		o.tb.Fatal(err)
	}
	o.tb.Cleanup(pool.Close)

	cfg.Stream = o.stream
	cfg.Batch = 200
	cfg.Logger = slog.New(slog.NewTextHandler(o.tb.Output(), nil))

	consumer, err := inbox.New(pool, testenv.JetStream(o.tb, o.natsURL), handler, cfg)
	if err != nil {
		o.tb.Fatal(err)
	}

	var running sync.WaitGroup
	running.Go(func() {
		if err := consumer.Run(ctx); err != nil {
			o.tb.Errorf("run consumer: %v", err)
		}
	})
	o.tb.Cleanup(running.Wait)
}
