package e2e

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// system is an outbox under load whose servers and two forwarders fail.
type system struct {
	*outbox
	cluster *testenv.Cluster
	server  *testenv.NATSServer
	nodes   [2]*node
}

// node is a forwarder with connections of its own to both servers.
type node struct {
	*forwarder
	postgres, nats *testenv.Proxy
}

// fault is one thing that goes wrong, and how it ends. Where the other forwarder can go on, it has to.
type fault struct {
	name     string
	takeover bool
	begin    func(s *system, n *node)
	end      func(s *system, n *node)
}

func nothing(*system, *node) {}

var faults = []fault{
	{"kill -9", true, func(_ *system, n *node) { n.Kill() }, nothing},
	{"SIGTERM", true, func(_ *system, n *node) { n.stop() }, nothing},
	{"frozen process", true, func(_ *system, n *node) { n.Signal(syscall.SIGSTOP) }, func(_ *system, n *node) { n.Signal(syscall.SIGCONT) }},
	{"half-open connection to PostgreSQL", true, func(_ *system, n *node) { n.postgres.Hold() },
		func(_ *system, n *node) { n.postgres.Heal() }},
	{"half-open connection to NATS", true, func(_ *system, n *node) { n.nats.Hold() }, func(_ *system, n *node) { n.nats.Heal() }},
	{"lost acknowledgements", true, func(_ *system, n *node) { n.nats.Hold(testenv.ToClient) }, func(_ *system, n *node) { n.nats.Heal() }},
	{"dropped connections", false, func(_ *system, n *node) { n.postgres.Drop(); n.nats.Drop() }, nothing},
	{"ended walsender", false, func(s *system, _ *node) {
		s.exec("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE active")
	}, nothing},
	{"killed nats-server", false, func(s *system, _ *node) { s.server.Kill() }, func(s *system, _ *node) { s.server.Start() }},
	{"frozen nats-server", false, func(s *system, _ *node) { s.server.Signal(syscall.SIGSTOP) },
		func(s *system, _ *node) { s.server.Signal(syscall.SIGCONT) }},
	{"crash of PostgreSQL", false, func(s *system, _ *node) { stopServer(s.tb, s.cluster, devstack.StopImmediate) },
		func(s *system, _ *node) { startServer(s.tb, s.cluster) }},
	{"shutdown of PostgreSQL while NATS is away", false, func(s *system, _ *node) {
		s.server.Kill()
		stopServer(s.tb, s.cluster, devstack.StopFast) // it waits for the walsender's client
	}, func(s *system, _ *node) { startServer(s.tb, s.cluster); s.server.Start() }},
}

func newSystem(t *testing.T) *system {
	t.Helper()
	s := &system{cluster: testenv.NewPostgres(t, devstack.PostgresOptions{}), server: testenv.NATS(t)}
	s.outbox = newOutboxOn(t, s.cluster, s.server.URL())
	for i := range s.nodes {
		s.nodes[i] = &node{postgres: testenv.NewProxy(t, testenv.AddressOf(t, s.databaseURL)),
			nats: testenv.NewProxy(t, testenv.AddressOf(t, s.natsURL))}
		s.startNode(s.nodes[i])
	}
	return s
}

func (s *system) startNode(n *node) {
	s.forwarderDatabaseURL, s.forwarderNATSURL = n.postgres.URL(s.databaseURL), n.nats.URL(s.natsURL)
	n.forwarder = s.start("--ack-timeout", "2s")
}

// leader waits until one forwarder streams, and returns it.
func (s *system) leader() (leader *node) {
	s.tb.Helper()
	testenv.Eventually(s.tb, 2*testenv.Deadline, func() error {
		for _, n := range s.nodes {
			if n.lastState() == "streaming" {
				leader = n
				return nil
			}
		}
		return errors.New("no forwarder streams")
	})
	return leader
}

// inject lets the leader or a server fail while events are on their way, and waits until all is delivered.
func (s *system) inject(l *load, faults ...fault) {
	s.tb.Helper()
	l.waitWritten(1 + rand.Int64N(300))
	began, n := time.Now(), s.leader()
	for _, f := range faults {
		f.begin(s, n)
		pause(s.tb.Context(), rand.N(300*time.Millisecond))
	}
	if len(faults) == 1 && faults[0].takeover {
		s.waitConfirmed()
	}
	for _, f := range faults {
		f.end(s, n)
	}
	for _, n := range s.nodes {
		select {
		case <-n.Done():
			s.startNode(n)
		default:
		}
	}
	s.waitConfirmed()
	names := ""
	for _, f := range faults {
		names += f.name + ", "
	}
	s.tb.Logf("%s%.1f s", names, time.Since(began).Seconds())
}

func TestNoFaultLosesRepeatsOrReordersEvents(t *testing.T) {
	t.Parallel()
	s := newSystem(t)
	s.updateStream(shortWindow)
	l := s.startLoad(3)
	for _, f := range faults {
		s.inject(l, f)
	}
	for range 2 * testenv.SoakFactor(t) {
		first := rand.IntN(len(faults) - 4) // the last four stop servers
		s.inject(l, faults[first], faults[len(faults)-1-rand.IntN(4)])
	}
	l.end()
	s.expectCommitOrder()
}

// The other publishing modes, and a shared stream, where only message ids
// catch late copies.
func TestFaultsDoNoHarmInOtherStreams(t *testing.T) {
	t.Parallel()
	for name, arrange := range map[string]func(*system){
		"atomic batches": func(s *system) {
			s.updateStream(shortWindow)
			s.updateStream(onlyMode(sink.ModeAtomicBatch))
		},
		"single messages": func(s *system) {
			s.updateStream(shortWindow)
			s.updateStream(onlyMode(sink.ModeSingle))
		},
		"shared": func(s *system) { s.startForeignWriter() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSystem(t)
			arrange(s)
			l := s.startLoad(1)
			for _, f := range faults {
				switch f.name {
				case "kill -9", "lost acknowledgements", "killed nats-server":
					s.inject(l, f)
				}
			}
			l.end()
			s.expectCommitOrder()
		})
	}
}

// startForeignWriter publishes into the outbox's stream until the test ends.
func (o *outbox) startForeignWriter() {
	o.tb.Helper()
	js, err := jetstream.New(testenv.ConnectNATS(o.tb, o.natsURL), jetstream.WithPublishAsyncMaxPending(16))
	if err != nil {
		o.tb.Fatal(err)
	}
	done := make(chan struct{})
	ctx := o.tb.Context()
	go func() {
		defer close(done)
		for n := 0; ctx.Err() == nil; n++ {
			_, _ = js.PublishAsync(fmt.Sprintf("%s.foreign.%d", o.stream, n%10), []byte("not ours")) // what is lost here is nobody's
			pause(ctx, rand.N(5*time.Millisecond))
		}
	}()
	o.tb.Cleanup(func() { <-done })
}
