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

// System is an outbox with dedicated servers and two forwarders, any of which can be made to fail.
type System struct {
	*Outbox
	Cluster *testenv.Cluster
	Server  *testenv.NATSServer
	nodes   [2]*Node
}

// Node is a forwarder with its own proxy to each server.
type Node struct {
	*Forwarder
	Postgres *testenv.Proxy
	NATS     *testenv.Proxy
}

// Fault is a failure that can be injected into the system or its leading node.
type Fault struct {
	Name string

	// Takeover requires the other forwarder to resume delivery while the fault lasts.
	Takeover bool

	Begin func(s *System, leader *Node)
	End   func(s *System, leader *Node) // Optional.
}

// ForwarderFaults affect the leader or its connections.
var ForwarderFaults = []Fault{
	{
		Name:     "kill -9",
		Takeover: true,
		Begin:    func(_ *System, n *Node) { n.Kill() },
	},
	{
		Name:     "SIGTERM",
		Takeover: true,
		Begin:    func(_ *System, n *Node) { n.Stop() },
	},
	{
		Name:     "frozen process",
		Takeover: true,
		Begin:    func(_ *System, n *Node) { n.Signal(syscall.SIGSTOP) },
		End:      func(_ *System, n *Node) { n.Signal(syscall.SIGCONT) },
	},
	{
		Name:     "half-open connection to PostgreSQL",
		Takeover: true,
		Begin:    func(_ *System, n *Node) { n.Postgres.Hold() },
		End:      func(_ *System, n *Node) { n.Postgres.Heal() },
	},
	{
		Name:     "half-open connection to NATS",
		Takeover: true,
		Begin:    func(_ *System, n *Node) { n.NATS.Hold() },
		End:      func(_ *System, n *Node) { n.NATS.Heal() },
	},
	{
		Name:     "lost acknowledgements",
		Takeover: true,
		Begin:    func(_ *System, n *Node) { n.NATS.Hold(testenv.ToClient) },
		End:      func(_ *System, n *Node) { n.NATS.Heal() },
	},
	{
		Name: "dropped connections",
		Begin: func(_ *System, n *Node) {
			n.Postgres.Drop()
			n.NATS.Drop()
		},
	},
	{
		Name: "terminated walsender",
		Begin: func(s *System, _ *Node) {
			s.Exec("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE active")
		},
	},
}

// ServerFaults make a server unavailable to both forwarders.
var ServerFaults = []Fault{
	{
		Name:  "killed nats-server",
		Begin: func(s *System, _ *Node) { s.Server.Kill() },
		End:   func(s *System, _ *Node) { s.Server.Start() },
	},
	{
		Name:  "frozen nats-server",
		Begin: func(s *System, _ *Node) { s.Server.Signal(syscall.SIGSTOP) },
		End:   func(s *System, _ *Node) { s.Server.Signal(syscall.SIGCONT) },
	},
	{
		Name:  "PostgreSQL crash",
		Begin: func(s *System, _ *Node) { StopServer(s.TB, s.Cluster, devstack.StopImmediate) },
		End:   func(s *System, _ *Node) { StartServer(s.TB, s.Cluster) },
	},
	{
		Name: "PostgreSQL shutdown during a NATS outage",
		Begin: func(s *System, _ *Node) {
			s.Server.Kill()

			// A fast shutdown waits for the walsender's client.
			StopServer(s.TB, s.Cluster, devstack.StopFast)
		},
		End: func(s *System, _ *Node) {
			StartServer(s.TB, s.Cluster)
			s.Server.Start()
		},
	},
}

var Faults = slices.Concat(ForwarderFaults, ServerFaults)

func NewSystem(t *testing.T) *System {
	t.Helper()

	s := &System{Cluster: testenv.CopyPostgres(t, nil), Server: testenv.NATS(t)}
	s.Outbox = NewOutboxOn(t, s.Cluster, s.Server.URL())

	for i := range s.nodes {
		s.nodes[i] = &Node{
			Postgres: testenv.NewProxy(t, testenv.AddressOf(t, s.DatabaseURL)),
			NATS:     testenv.NewProxy(t, testenv.AddressOf(t, s.NATSURL)),
		}

		s.startNode(s.nodes[i])
	}

	return s
}

func (s *System) startNode(n *Node) {
	s.ForwarderDatabaseURL = n.Postgres.URL(s.DatabaseURL)
	s.ForwarderNATSURL = n.NATS.URL(s.NATSURL)
	n.Forwarder = s.Start("--ack-timeout", "2s")
}

// leader waits until one forwarder streams, and returns it.
func (s *System) leader() (leader *Node) {
	s.TB.Helper()

	testenv.Eventually(s.TB, 2*testenv.Timeout, func() error {
		for _, n := range s.nodes {
			if n.LastState() == "streaming" {
				leader = n
				return nil
			}
		}
		return errors.New("no forwarder is streaming")
	})

	return leader
}

// Inject applies the faults together while events are in flight, ends them, restarts any forwarder
// that exited, and waits for delivery to catch up.
func (s *System) Inject(l *Load, faults ...Fault) {
	s.TB.Helper()

	random := testenv.Random(s.TB)

	l.WaitWritten(1 + random.Int64N(300))
	began := time.Now()
	leader := s.leader()

	var names []string
	for _, f := range faults {
		names = append(names, f.Name)
		f.Begin(s, leader)
		Pause(s.TB.Context(), random.Duration(300*time.Millisecond))
	}
	if len(faults) == 1 && faults[0].Takeover {
		s.WaitConfirmed()
	}

	for _, f := range faults {
		if f.End != nil {
			f.End(s, leader)
		}
	}

	for _, n := range s.nodes {
		if n.Exited() {
			s.startNode(n)
		}
	}

	s.WaitConfirmed()
	s.TB.Logf("%s: %.1f s", strings.Join(names, ", "), time.Since(began).Seconds())
}
