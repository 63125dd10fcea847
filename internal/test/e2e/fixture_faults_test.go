package e2e

import (
	"errors"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file injects faults into two forwarders and their servers.

// system is an outbox with dedicated servers and two forwarders, any of which can be made to fail.
type system struct {
	*outbox
	cluster *testenv.Cluster
	server  *testenv.NATSServer
	nodes   [2]*node
}

// node is a forwarder with its own proxy to each server.
type node struct {
	*forwarder
	postgres *testenv.Proxy
	nats     *testenv.Proxy
}

// fault is a failure that can be injected into the system or its leading node.
type fault struct {
	name string

	// takeover requires the other forwarder to resume delivery while the fault lasts.
	takeover bool

	begin func(s *system, leader *node)
	end   func(s *system, leader *node) // Optional.
}

// forwarderFaults affect the leader or its connections.
var forwarderFaults = []fault{
	{
		name:     "kill -9",
		takeover: true,
		begin:    func(_ *system, n *node) { n.Kill() },
	},
	{
		name:     "SIGTERM",
		takeover: true,
		begin:    func(_ *system, n *node) { n.stop() },
	},
	{
		name:     "frozen process",
		takeover: true,
		begin:    func(_ *system, n *node) { n.Signal(syscall.SIGSTOP) },
		end:      func(_ *system, n *node) { n.Signal(syscall.SIGCONT) },
	},
	{
		name:     "half-open connection to PostgreSQL",
		takeover: true,
		begin:    func(_ *system, n *node) { n.postgres.Hold() },
		end:      func(_ *system, n *node) { n.postgres.Heal() },
	},
	{
		name:     "half-open connection to NATS",
		takeover: true,
		begin:    func(_ *system, n *node) { n.nats.Hold() },
		end:      func(_ *system, n *node) { n.nats.Heal() },
	},
	{
		name:     "lost acknowledgements",
		takeover: true,
		begin:    func(_ *system, n *node) { n.nats.Hold(testenv.ToClient) },
		end:      func(_ *system, n *node) { n.nats.Heal() },
	},
	{
		name: "dropped connections",
		begin: func(_ *system, n *node) {
			n.postgres.Drop()
			n.nats.Drop()
		},
	},
	{
		name: "terminated walsender",
		begin: func(s *system, _ *node) {
			s.exec("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE active")
		},
	},
}

// serverFaults make a server unavailable to both forwarders.
var serverFaults = []fault{
	{
		name:  "killed nats-server",
		begin: func(s *system, _ *node) { s.server.Kill() },
		end:   func(s *system, _ *node) { s.server.Start() },
	},
	{
		name:  "frozen nats-server",
		begin: func(s *system, _ *node) { s.server.Signal(syscall.SIGSTOP) },
		end:   func(s *system, _ *node) { s.server.Signal(syscall.SIGCONT) },
	},
	{
		name:  "PostgreSQL crash",
		begin: func(s *system, _ *node) { stopServer(s.tb, s.cluster, devstack.StopImmediate) },
		end:   func(s *system, _ *node) { startServer(s.tb, s.cluster) },
	},
	{
		name: "PostgreSQL shutdown during a NATS outage",
		begin: func(s *system, _ *node) {
			s.server.Kill()

			// A fast shutdown waits for the walsender's client.
			stopServer(s.tb, s.cluster, devstack.StopFast)
		},
		end: func(s *system, _ *node) {
			startServer(s.tb, s.cluster)
			s.server.Start()
		},
	},
}

var faults = slices.Concat(forwarderFaults, serverFaults)

func newSystem(t *testing.T) *system {
	t.Helper()

	s := &system{cluster: testenv.CopyPostgres(t, nil), server: testenv.NATS(t)}
	s.outbox = newOutboxOn(t, s.cluster, s.server.URL())

	for i := range s.nodes {
		s.nodes[i] = &node{
			postgres: testenv.NewProxy(t, testenv.AddressOf(t, s.databaseURL)),
			nats:     testenv.NewProxy(t, testenv.AddressOf(t, s.natsURL)),
		}

		s.startNode(s.nodes[i])
	}

	return s
}

func (s *system) startNode(n *node) {
	s.forwarderDatabaseURL = n.postgres.URL(s.databaseURL)
	s.forwarderNATSURL = n.nats.URL(s.natsURL)
	n.forwarder = s.start("--ack-timeout", "2s")
}

// leader waits until one forwarder streams, and returns it.
func (s *system) leader() (leader *node) {
	s.tb.Helper()

	testenv.Eventually(s.tb, 2*testenv.Timeout, func() error {
		for _, n := range s.nodes {
			if n.lastState() == "streaming" {
				leader = n
				return nil
			}
		}
		return errors.New("no forwarder is streaming")
	})

	return leader
}

// inject applies the faults together while events are in flight, ends them, restarts any forwarder
// that exited, and waits for delivery to catch up.
func (s *system) inject(l *load, faults ...fault) {
	s.tb.Helper()

	random := testenv.Random(s.tb)

	l.waitWritten(1 + random.Int64N(300))
	began := time.Now()
	leader := s.leader()

	var names []string
	for _, f := range faults {
		names = append(names, f.name)
		f.begin(s, leader)
		pause(s.tb.Context(), random.Duration(300*time.Millisecond))
	}
	if len(faults) == 1 && faults[0].takeover {
		s.waitConfirmed()
	}

	for _, f := range faults {
		if f.end != nil {
			f.end(s, leader)
		}
	}

	for _, n := range s.nodes {
		if n.Exited() {
			s.startNode(n)
		}
	}

	s.waitConfirmed()
	s.tb.Logf("%s: %.1f s", strings.Join(names, ", "), time.Since(began).Seconds())
}
