package e2e

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// natsCluster is an outbox whose stream is replicated across three servers.
type natsCluster struct {
	*outbox
	servers map[string]*testenv.NATSServer
	js      jetstream.JetStream
}

func newNATSCluster(t *testing.T, change func(*jetstream.StreamConfig)) *natsCluster {
	t.Helper()

	servers, url := testenv.NATSCluster(t, "", 3, "")
	c := &natsCluster{
		outbox:  newOutbox(t, url),
		servers: servers,
		js:      testenv.JetStream(t, url),
	}

	c.recreateStream(func(cfg *jetstream.StreamConfig) {
		cfg.Replicas = 3
		change(cfg)
	})

	return c
}

// leader returns the server that leads the stream.
func (c *natsCluster) leader() (leader *testenv.NATSServer) {
	c.tb.Helper()

	testenv.Eventually(c.tb, 2*testenv.Timeout, func() error {
		s, err := c.js.Stream(testenv.Context(c.tb, 2*time.Second), c.stream)
		if err != nil {
			return err
		}
		if info := s.CachedInfo().Cluster; info != nil && info.Leader != "" {
			leader = c.servers[info.Leader]
			return nil
		}
		return errors.New("the stream has no leader")
	})

	return leader
}

// changeLeadersDuringBursts makes the stream leader step down, die and freeze.
func (c *natsCluster) changeLeadersDuringBursts() {
	c.tb.Helper()

	nc := testenv.ConnectNATS(c.tb, c.natsURL)
	for round := range 3 * testenv.SoakFactor(c.tb) {
		c.insertTx(fmt.Sprint("burst", round), 5000)
		pause(c.tb.Context(), rand.N(60*time.Millisecond))

		switch round % 3 {
		case 0:
			for range 3 {
				// The request fails if there is currently no leader.
				_, _ = nc.Request("$JS.API.STREAM.LEADER.STEPDOWN."+c.stream, nil, 2*time.Second)
				pause(c.tb.Context(), rand.N(120*time.Millisecond))
			}
		case 1:
			leader := c.leader()
			leader.Kill()
			pause(c.tb.Context(), time.Second)
			leader.Start()
		case 2:
			leader := c.leader()
			leader.Signal(syscall.SIGSTOP)
			pause(c.tb.Context(), rand.N(6*time.Second))
			leader.Signal(syscall.SIGCONT)
		}

		c.waitConfirmed()
	}
}

// A former leader may remember message IDs that it never stored, so a long duplicate window is
// tested as well as a short one.
//
//test:slow
func TestLeaderChangesPreserveExactlyOnceOrder(t *testing.T) {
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

//test:slow
func TestDeliveryResumesWhenClusterRegainsMajority(t *testing.T) {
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
