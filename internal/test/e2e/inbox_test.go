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
