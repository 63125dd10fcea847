package e2e

import (
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// A former leader may remember message IDs that it never stored, so a long duplicate window is
// tested as well as a short one.
func TestLeaderChangesPreserveExactlyOnceOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, tt := range map[string]struct {
		stream func(*jetstream.StreamConfig)
		shared bool
	}{
		"dedicated stream, short window": {stream: shortWindow},
		"dedicated stream, long window":  {stream: func(*jetstream.StreamConfig) {}},
		"shared stream":                  {stream: func(*jetstream.StreamConfig) {}, shared: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			c := newNATSCluster(t, tt.stream)
			f := c.startStreaming()
			if tt.shared {
				c.startForeignWriter()
			}

			c.changeLeadersDuringBursts()
			c.expectCommitOrder()
			f.waitReady()
		})
	}
}

func TestDeliveryResumesWhenClusterRegainsMajority(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	c := newNATSCluster(t, shortWindow)
	f := c.startStreaming()
	c.insert("before", 5)
	c.expectAll()

	c.servers["n1"].Kill()
	c.servers["n2"].Kill()
	c.insert("during", 5)
	f.waitNotReady()

	c.servers["n1"].Start()
	c.servers["n2"].Start()
	c.expectAll()
	f.waitReady()
	f.expectQuietLog()
}
