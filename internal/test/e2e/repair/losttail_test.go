package repair

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// deliverAroundSnapshot delivers ten events, of which the snapshot contains the first kept.
func deliverAroundSnapshot(o *e2e.Outbox, server *testenv.NATSServer, kept int) *testenv.StoreSnapshot {
	o.TB.Helper()

	o.Insert("kept", kept)
	o.DeliverAll()
	snapshot := testenv.SnapshotStores(o.TB, server)

	o.Insert("lost", 10-kept)
	o.DeliverAll()

	return snapshot
}

// expectRestored commits one more event, and checks that it follows all the others.
func expectRestored(o *e2e.Outbox) {
	o.TB.Helper()

	o.InsertEvent("new", "{}")
	o.WaitConfirmed()
	o.ExpectAll()
	o.WaitVerdict("delivering", e2e.ExitOK)
}

// waitNoticed makes a change to an idle stream, and waits for the empty receipt with which the
// leader records it.
func waitNoticed(o *e2e.Outbox, change func()) {
	o.TB.Helper()

	before := o.Value("SELECT count(*)::text FROM outbox_cdc.outbox_receipt")
	change()
	o.ExpectValue("true", fmt.Sprintf("SELECT (count(*) > %s)::text FROM outbox_cdc.outbox_receipt", before))
}

// The stream keeps its last sequence, so it would accept the waiting event, which would then hide the loss.
func TestWaitingBatchDoesNotHideALostTail(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t)
	o := e2e.NewOutbox(t, server.URL())
	o.UpdateStream(e2e.ShortWindow)
	snapshot := testenv.SnapshotStores(t, server)

	// The second event waits for the rate limit while the server restarts.
	o.StartStreaming("--rate", "0.3")
	o.InsertTx("a", 2)
	o.WaitStored(1)
	snapshot.CutMessages(testenv.NewerIndex)

	o.WaitConfirmed()
	o.ExpectAll()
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
			o := e2e.NewOutbox(t, server.URL())
			o.UpdateStream(e2e.ShortWindow)
			f := o.StartStreaming()
			snapshot := deliverAroundSnapshot(o, server, c.kept)
			rows := o.Rows()

			if c.stopped {
				f.Stop()
			}
			snapshot.CutMessages(c.index)

			if c.stopped {
				o.WaitVerdict("stream-rolled-back", e2e.ExitFailed)
				o.Run("wait", "--timeout", "1s").WaitExit(e2e.ExitFailed, testenv.Timeout)
				o.ExpectPrune(e2e.Pruned{Deleted: c.kept, Kept: 10 - c.kept})
				f = o.Start()
			}

			f.WaitLog("the stream has lost its newest messages")
			rows = append(rows, o.InsertEvent("new", "{}"))
			o.DeliverAll()
			o.ExpectStored(rows...)
			o.WaitVerdict("delivering", e2e.ExitOK)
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
			o := e2e.NewOutbox(t, server.URL())

			// None of these limits explains the absence of the newest message.
			o.UpdateStream(func(cfg *jetstream.StreamConfig) {
				e2e.ShortWindow(cfg)
				cfg.MaxAge = time.Hour
				cfg.MaxBytes = 1 << 24
				cfg.MaxMsgs = 1000
				cfg.MaxMsgsPerSubject = 500
			})
			f := o.StartStreaming()
			snapshot := deliverAroundSnapshot(o, server, kept)

			f.Signal(syscall.SIGSTOP)
			snapshot.CutMessages(testenv.NewerIndex)
			if _, err := testenv.JetStream(t, o.NATSURL).Publish(t.Context(), o.Stream+".foreign.1", nil); err != nil {
				t.Fatal(err)
			}
			f.Signal(syscall.SIGCONT)

			f.WaitLog("the stream has lost its newest messages")
			expectRestored(o)
		})
	}
}

func TestRepublishedTailSurvivesASecondLoss(t *testing.T) {
	t.Parallel()

	server := testenv.NATS(t)
	o := e2e.NewOutbox(t, server.URL())
	o.UpdateStream(e2e.ShortWindow)
	f := o.StartStreaming()
	snapshot := deliverAroundSnapshot(o, server, 5)

	for range 2 {
		snapshot.CutMessages(testenv.NewerIndex)
		f.WaitLog("the stream has lost its newest messages")
		expectRestored(o)
	}
}

// The forwarder's connection survives, and the restart usually falls between two stream checks.
func TestTailLostOnAnotherServerIsRepublished(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	servers, url := testenv.NATSCluster(t, "", 3, "")
	o := e2e.NewOutbox(t, url)
	o.RecreateStream(func(cfg *jetstream.StreamConfig) {
		e2e.ShortWindow(cfg)
		cfg.Replicas = 1
	})

	holder := servers[o.OpenStream().CachedInfo().Cluster.Leader]
	other := servers["n1"]
	if other == holder {
		other = servers["n2"]
	}
	o.ForwarderNATSURL = other.URL()

	f := o.StartStreaming()
	deliverAroundSnapshot(o, holder, 5).CutMessages(testenv.NewerIndex)

	f.WaitLog("the stream has lost its newest messages")
	expectRestored(o)
}

func TestRestartsDoNotBringBackRemovedMessages(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	restart := func(server *testenv.NATSServer) {
		server.Stop()
		server.Start()
	}

	// Each case empties the stream, restarts the server, and returns the forwarder that runs afterwards.
	for name, remove := range map[string]func(*e2e.Outbox, *e2e.Forwarder, *testenv.NATSServer) *e2e.Forwarder{
		"purge, then restarts": func(o *e2e.Outbox, f *e2e.Forwarder, server *testenv.NATSServer) *e2e.Forwarder {
			waitNoticed(o, func() { o.Purge() })
			restart(server)
			f.Stop()
			restart(server)

			return o.StartStreaming()
		},
		"restart, then purge": func(o *e2e.Outbox, f *e2e.Forwarder, server *testenv.NATSServer) *e2e.Forwarder {
			waitNoticed(o, func() { restart(server) })
			waitNoticed(o, func() { o.Purge() })

			return f
		},
		"expiry during the outage": func(o *e2e.Outbox, f *e2e.Forwarder, server *testenv.NATSServer) *e2e.Forwarder {
			f.Stop()
			o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxAge = 2 * time.Second })
			restart(server)
			o.WaitMessageCount(0)

			return o.StartStreaming()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			server := testenv.NATS(t)
			o := e2e.NewOutbox(t, server.URL())
			o.UpdateStream(e2e.ShortWindow)
			first := o.StartStreaming()
			o.Insert("removed", 5)
			o.DeliverAll()

			last := remove(o, first, server)
			o.Insert("new", 1)
			o.DeliverAll()

			if got := o.OpenStream().CachedInfo().State.LastSeq; got != 6 {
				t.Errorf("the last sequence is %d, want 6", got)
			}
			o.WaitVerdict("delivering", e2e.ExitOK)
			e2e.ExpectNoOutput(t, first.Program, e2e.RepairMessages)
			e2e.ExpectNoOutput(t, last.Program, e2e.RepairMessages)
		})
	}
}
