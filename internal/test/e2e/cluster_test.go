package e2e

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// natsCluster is three nats-server processes with a replicated stream.
type natsCluster struct {
	*outbox
	servers map[string]*testenv.NATSServer
	js      jetstream.JetStream
}

func newNATSCluster(t *testing.T, change func(*jetstream.StreamConfig)) *natsCluster {
	t.Helper()
	var addresses, routes, urls []string
	for range 3 {
		port, err := devstack.FreePort(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		addresses, routes = append(addresses, devstack.Address(port)), append(routes, "nats-route://"+devstack.Address(port))
	}
	c := &natsCluster{servers: map[string]*testenv.NATSServer{}}
	for i, address := range addresses {
		name := fmt.Sprintf("n%d", i+1)
		c.servers[name] = testenv.NATS(t, fmt.Sprintf("server_name: %s\ncluster { name: test, listen: %q, routes: [%s] }", name, address,
			strings.Join(routes, ", ")))
		urls = append(urls, c.servers[name].URL())
	}
	all := strings.Join(urls, ",")
	c.js = testenv.JetStream(t, all)
	testenv.Eventually(t, 4*testenv.Deadline, func() error {
		_, err := c.js.CreateOrUpdateStream(testenv.Context(t, 3*time.Second),
			jetstream.StreamConfig{Name: "READY", Subjects: []string{"ready"}, Replicas: 3})
		return err
	})
	c.outbox = newOutbox(t, all)
	c.remakeStream(func(cfg *jetstream.StreamConfig) { cfg.Replicas = 3; change(cfg) })
	return c
}

// leader returns the server that leads the stream.
func (c *natsCluster) leader() (leader *testenv.NATSServer) {
	c.tb.Helper()
	testenv.Eventually(c.tb, 2*testenv.Deadline, func() error {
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
				_, _ = nc.Request("$JS.API.STREAM.LEADER.STEPDOWN."+c.stream, nil, 2*time.Second) // there may be no leader to ask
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

// Leaders of the stream step down, are killed and freeze in the middle of bursts. A former leader may
// remember message ids that it never stored: hence the long window too.
func TestLeaderChangesLoseRepeatAndReorderNothing(t *testing.T) {
	t.Parallel()
	for name, arrange := range map[string]struct {
		stream func(*jetstream.StreamConfig)
		shared bool
	}{
		"own stream, short window": {stream: shortWindow},
		"own stream, long window":  {stream: func(*jetstream.StreamConfig) {}},
		"shared stream":            {stream: func(*jetstream.StreamConfig) {}, shared: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newNATSCluster(t, arrange.stream)
			f := c.startStreaming()
			if arrange.shared {
				c.startForeignWriter()
			}
			c.changeLeadersDuringBursts()
			c.expectCommitOrder()
			f.waitReady()
		})
	}
}

func TestClusterWithoutMajorityIsWaitedFor(t *testing.T) {
	t.Parallel()
	c := newNATSCluster(t, shortWindow)
	f := c.startStreaming()
	c.insert("before", 5)
	c.expectAll()
	c.servers["n1"].Kill()
	c.servers["n2"].Kill()
	c.insert("during", 5)
	f.waitRed()
	c.servers["n1"].Start()
	c.servers["n2"].Start()
	c.expectAll()
	f.waitReady()
	f.expectFewLines()
}
