package e2e

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// deliverAroundSnapshot delivers ten events, of which the snapshot contains the first kept.
func (o *outbox) deliverAroundSnapshot(server *testenv.NATSServer, kept int) *testenv.StoreSnapshot {
	o.tb.Helper()

	o.insert("kept", kept)
	o.deliverAll()
	snapshot := testenv.SnapshotStores(o.tb, server)

	o.insert("lost", 10-kept)
	o.deliverAll()

	return snapshot
}

// expectRestored commits one more event, and checks that it follows all the others.
func (o *outbox) expectRestored() {
	o.tb.Helper()

	o.insertEvent("new", "{}")
	o.waitConfirmed()
	o.expectAll()
	o.waitVerdict("delivering", exitOK)
}

// waitNoticed makes a change to an idle stream, and waits for the empty receipt with which the
// leader records it.
func (o *outbox) waitNoticed(change func()) {
	o.tb.Helper()

	before := o.value("SELECT count(*)::text FROM outbox_cdc.outbox_receipt")
	change()
	o.expectValue("true", fmt.Sprintf("SELECT (count(*) > %s)::text FROM outbox_cdc.outbox_receipt", before))
}

// The stream keeps its last sequence, so it would accept the waiting event, which would then hide the loss.
func TestWaitingBatchDoesNotHideALostTail(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t)
	o := newOutbox(t, server.URL())
	o.updateStream(shortWindow)
	snapshot := testenv.SnapshotStores(t, server)

	// The second event waits for the rate limit while the server restarts.
	o.startStreaming("--rate", "0.3")
	o.insertTx("a", 2)
	o.waitStored(1)
	snapshot.CutMessages(testenv.NewerIndex)

	o.waitConfirmed()
	o.expectAll()
}

func TestLostTailIsRepublishedOnceInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, c := range map[string]struct {
		kept    int
		index   testenv.StreamIndex
		stopped bool
	}{
		"half":                          {kept: 5},
		"everything":                    {kept: 0},
		"half, no index":                {kept: 5, index: testenv.NoIndex},
		"half, stopped forwarder":       {kept: 5, stopped: true},
		"everything, stopped forwarder": {kept: 0, stopped: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			server := testenv.NATS(t)
			o := newOutbox(t, server.URL())
			o.updateStream(shortWindow)
			f := o.startStreaming()
			snapshot := o.deliverAroundSnapshot(server, c.kept)
			rows := o.rows()

			if c.stopped {
				f.stop()
			}
			snapshot.CutMessages(c.index)

			if c.stopped {
				o.waitVerdict("stream-rolled-back", exitFailed)
				o.run("wait", "--timeout", "1s").WaitExit(exitFailed, testenv.Timeout)
				o.expectPrune(pruned{Deleted: c.kept, Kept: 10 - c.kept})
				f = o.start()
			}

			f.waitLog("the stream has lost its newest messages")
			rows = append(rows, o.insertEvent("new", "{}"))
			o.deliverAll()
			o.expectStored(rows...)
			o.waitVerdict("delivering", exitOK)
		})
	}
}

func TestForeignMessagesDoNotHideALostTail(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, kept := range []int{0, 5} {
		t.Run(fmt.Sprint(kept, " kept"), func(t *testing.T) {
			t.Parallel()

			server := testenv.NATS(t)
			o := newOutbox(t, server.URL())

			// None of these limits explains the absence of the newest message.
			o.updateStream(func(cfg *jetstream.StreamConfig) {
				shortWindow(cfg)
				cfg.MaxAge = time.Hour
				cfg.MaxBytes = 1 << 24
				cfg.MaxMsgs = 1000
				cfg.MaxMsgsPerSubject = 500
			})
			f := o.startStreaming()
			snapshot := o.deliverAroundSnapshot(server, kept)

			f.Signal(syscall.SIGSTOP)
			snapshot.CutMessages(testenv.NewerIndex)
			if _, err := testenv.JetStream(t, o.natsURL).Publish(t.Context(), o.stream+".foreign.1", nil); err != nil {
				t.Fatal(err)
			}
			f.Signal(syscall.SIGCONT)

			f.waitLog("the stream has lost its newest messages")
			o.expectRestored()
		})
	}
}

func TestRepublishedTailSurvivesASecondLoss(t *testing.T) {
	t.Parallel()

	server := testenv.NATS(t)
	o := newOutbox(t, server.URL())
	o.updateStream(shortWindow)
	f := o.startStreaming()
	snapshot := o.deliverAroundSnapshot(server, 5)

	for range 2 {
		snapshot.CutMessages(testenv.NewerIndex)
		f.waitLog("the stream has lost its newest messages")
		o.expectRestored()
	}
}

// The forwarder's connection survives, and the restart usually falls between two stream checks.
func TestTailLostOnAnotherServerIsRepublished(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	servers, url := testenv.NATSCluster(t, "", 3, "")
	o := newOutbox(t, url)
	o.recreateStream(func(cfg *jetstream.StreamConfig) {
		shortWindow(cfg)
		cfg.Replicas = 1
	})

	holder := servers[o.openStream().CachedInfo().Cluster.Leader]
	other := servers["n1"]
	if other == holder {
		other = servers["n2"]
	}
	o.forwarderNATSURL = other.URL()

	f := o.startStreaming()
	o.deliverAroundSnapshot(holder, 5).CutMessages(testenv.NewerIndex)

	f.waitLog("the stream has lost its newest messages")
	o.expectRestored()
}

func TestRestartsDoNotBringBackRemovedMessages(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	restart := func(server *testenv.NATSServer) {
		server.Stop()
		server.Start()
	}

	// Each case empties the stream, restarts the server, and returns the forwarder that runs afterwards.
	for name, remove := range map[string]func(*outbox, *forwarder, *testenv.NATSServer) *forwarder{
		"purge, then restarts": func(o *outbox, f *forwarder, server *testenv.NATSServer) *forwarder {
			o.waitNoticed(func() { o.purge() })
			restart(server)
			f.stop()
			restart(server)

			return o.startStreaming()
		},
		"restart, then purge": func(o *outbox, f *forwarder, server *testenv.NATSServer) *forwarder {
			o.waitNoticed(func() { restart(server) })
			o.waitNoticed(func() { o.purge() })

			return f
		},
		"expiry during the outage": func(o *outbox, f *forwarder, server *testenv.NATSServer) *forwarder {
			f.stop()
			o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxAge = 2 * time.Second })
			restart(server)
			o.waitMessageCount(0)

			return o.startStreaming()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			server := testenv.NATS(t)
			o := newOutbox(t, server.URL())
			o.updateStream(shortWindow)
			first := o.startStreaming()
			o.insert("removed", 5)
			o.deliverAll()

			last := remove(o, first, server)
			o.insert("new", 1)
			o.deliverAll()

			if got := o.openStream().CachedInfo().State.LastSeq; got != 6 {
				t.Errorf("the last sequence is %d, want 6", got)
			}
			o.waitVerdict("delivering", exitOK)
			expectNoOutput(t, first.Program, repairMessages)
			expectNoOutput(t, last.Program, repairMessages)
		})
	}
}
