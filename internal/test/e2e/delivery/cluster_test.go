package delivery

import (
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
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
		"dedicated stream, short window": {stream: e2e.ShortWindow},
		"dedicated stream, long window":  {stream: func(*jetstream.StreamConfig) {}},
		"shared stream":                  {stream: func(*jetstream.StreamConfig) {}, shared: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			c := e2e.NewNATSCluster(t, tt.stream)
			f := c.StartStreaming()
			if tt.shared {
				c.StartForeignWriter()
			}

			c.ChangeLeadersDuringBursts()
			c.ExpectCommitOrder()
			f.WaitReady()
		})
	}
}

func TestDeliveryResumesWhenClusterRegainsMajority(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	c := e2e.NewNATSCluster(t, e2e.ShortWindow)
	f := c.StartStreaming()
	c.Insert("before", 5)
	c.ExpectAll()

	c.Servers["n1"].Kill()
	c.Servers["n2"].Kill()
	c.Insert("during", 5)
	f.WaitNotReady()

	c.Servers["n1"].Start()
	c.Servers["n2"].Start()
	c.ExpectAll()
	f.WaitReady()
	f.ExpectQuietLog()
}
