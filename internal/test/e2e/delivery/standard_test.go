package delivery

import (
	"slices"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file tests each guarantee on servers that meet all requirements of docs/guarantees.md. None of
// its tests may be marked as slow, so that make test covers every guarantee.

// standardStandby is the name of the synchronous standby server.
const standardStandby = "a"

// newStandardOutbox returns an outbox with a synchronous standby server and three NATS replicas.
func newStandardOutbox(t *testing.T) *e2e.Synchronous {
	t.Helper()

	// A block whose name is spelled in lowercase would replace the one of testenv, instead of adding to it.
	const natsConfig = "JetStream { sync_interval: always }"

	s := e2e.NewSynchronousOn(t, e2e.ClusterURL(t, "", 3, natsConfig), standardStandby)
	s.Exec("ALTER SYSTEM SET max_slot_wal_keep_size = '1GB'")
	s.Require(standardStandby)

	if replicas := s.OpenStream().CachedInfo().Config.Replicas; replicas != 3 {
		t.Fatalf("the stream has %d replicas, want 3", replicas)
	}

	// The guarantees must not depend on deduplication.
	s.UpdateStream(e2e.ShortWindow)

	return s
}

func TestStandardSetupStoresEachEventOnce(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	writers := s.StartLoad(2)

	for range 2 {
		f := s.StartStreaming()
		s.WaitStored(int(writers.Written.Load()) + 1)
		f.Kill()
	}

	f := s.StartStreaming()
	writers.End()
	s.DeliverAll()
	f.Stop()

	// This leader's publish is delayed in the network until its successor has published the same event.
	nats := testenv.NewProxy(t, testenv.AddressOf(t, testenv.ConnectNATS(t, s.NATSURL).ConnectedUrl()))
	s.ForwarderNATSURL = "nats://" + nats.Address()
	former := s.StartStreaming()
	s.Insert("before", 1)
	s.DeliverAll()

	nats.Hold(testenv.ToServer)
	s.Insert("delayed", 1)
	former.WaitMetricBetween("outbox_cdc_oldest_unacked_seconds", 0.2, testenv.Timeout.Seconds())
	former.Signal(syscall.SIGSTOP)
	s.Query("SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = $1 AND active", s.Slot)

	s.ForwarderNATSURL = s.NATSURL
	s.StartStreaming()
	s.DeliverAll()
	s.WaitStatusUpdates(2)

	nats.Resume()
	former.Signal(syscall.SIGCONT)
	former.WaitState("standby|streaming")

	s.Insert("after", 1)
	s.ExpectCommitOrder()
}

func TestStandardSetupPublishesInOrder(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	f := s.StartStreaming()

	// The row that is inserted first commits last.
	late := s.Begin(e2e.AppendPaymentSQL)
	s.Insert("early", 1)
	if err := late.Commit(t.Context()); err != nil {
		t.Fatal(err)
	}

	want := slices.Concat(s.IDsOf("early"), s.IDsOf("1"))
	s.DeliverAll()
	s.ExpectStored(want...)

	recreateSlot := func() {
		s.DropSlot()
		s.CreateSlot()
	}

	for _, interrupt := range []func(){s.AdvanceSlot, recreateSlot, s.DropSlot} {
		f.Stop()
		insertUnversioned(s.Outbox, "a", 2)
		interrupt()
		insertUnversioned(s.Outbox, "a", 2)
		want = append(want, s.Rows()[len(want):]...)

		f = s.StartStreaming()
		s.ExpectStored(want...)
		s.DeliverAll()
	}

	// The stream loses its newest messages.
	restore := s.BackUpStream()
	s.Insert("lost", 3)
	s.DeliverAll()
	f.Stop()
	restore()
	s.Insert("newest", 2)
	want = append(want, s.Rows()[len(want):]...)

	s.StartStreaming()
	s.ExpectStored(want...)
}

func TestStandardSetupPublishesOnlyReplicatedCommits(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	s.StartStreaming()
	s.Insert("before", 2)
	s.DeliverAll()
	published := s.Rows()

	// Only one of these two transactions waits for the standby server itself.
	resume := s.Freeze(standardStandby)
	s.Insert("local", 1)
	waitForCommit := s.BeginCommit("on", e2e.AppendPaymentSQL)
	s.ExpectWaiting("1", published)

	resume()
	waitForCommit()
	s.ExpectAll()
}

func TestStandardSetupIsolatesBadRows(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	s.StartStreaming()

	bad := []string{
		s.InsertEvent("oversized", jsonString(2<<20)),
		s.InsertEvent("invalid subject", "{}", s.Stream+".a b"),
		s.InsertEvent("foreign subject", "{}", "elsewhere"),
		s.Value(`SELECT outbox_append('order', 'invalid headers', 'placed', '{}', headers => '{"a b": "c"}')::text`),
	}

	// These events wait behind the bad ones.
	for _, aggregate := range []string{"oversized", "invalid subject", "foreign subject", "invalid headers"} {
		s.InsertEvent(aggregate, "{}")
	}

	s.Insert("other", 3)
	s.DeliverAllButDeadLetters()
	s.ExpectDeadLetters(bad...)
	s.ExpectStored(s.IDsOf("other")...)
}

func TestStandardSetupKeepsADiscardFinal(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	f := s.StartStreaming()

	discarded := insertHold(s.Outbox, "a", 1)
	held := s.Rows()[1]
	s.DeliverAllButDeadLetters()
	s.Succeed("dead-letter", "discard", "--all", "--yes")
	s.DeliverAll()
	f.Stop()

	// The row could now be published, and both the recovery and the replay read it from the table.
	s.Exec(e2e.CorrectTopicsSQL)
	s.DropSlot()
	s.StartStreaming()
	s.DeliverAll()
	s.Succeed("replay", "--since", "1h")
	s.DeliverAll()
	e2e.ExpectIDs(t, s.PublishedIDs(), []string{held, held})

	s.Succeed("replay", "--event-id", discarded)
	s.DeliverAll()
	e2e.ExpectIDs(t, s.PublishedIDs(), []string{held, held, discarded})
}

func TestStandardSetupEndsAWaitOnlyAfterDelivery(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	s.Insert("backlog", 40)
	e2e.ExpectError(t, s.Run("wait", "--timeout", "1s"), e2e.ExitFailed, "No forwarder holds the slot", "outbox-cdc start")

	// The rate limit makes the backlog outlast the start of wait.
	f := s.StartStreaming("--rate", "20")
	s.DeliverAll()
	e2e.ExpectIDs(t, s.PublishedIDs(), s.Rows())
	f.Stop()

	// The slot's position does not show that these rows are missing.
	e2e.SkipByAdvancingSlot(s.Outbox)
	s.StartStreaming("--recover=false")
	e2e.ExpectError(t, s.Run("wait", "--timeout", "1m"), e2e.ExitOperator, ".", "outbox-cdc recover")

	s.Succeed("recover")
	s.DeliverAll()
	e2e.ExpectIDs(t, s.PublishedIDs(), s.Rows())

	insertHold(s.Outbox, "a", 1)
	s.DeliverAllButDeadLetters()
}

func TestStandardSetupLeavesOtherTransactionsAlone(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	other := s.Sibling(e2e.InTable("other"), func(o *e2e.Outbox) { o.BypassProxies() })
	other.StartStreaming()
	f := s.StartStreaming()

	// A forwarder that hangs blocks neither a producer nor another outbox.
	f.Signal(syscall.SIGSTOP)
	s.BeginCommit("on", e2e.AppendPaymentSQL)()
	other.Insert("a", 2)
	other.ExpectAll()
	f.Signal(syscall.SIGCONT)

	s.DeliverAll()
	published := s.Rows()

	// This setting matches the forwarders too, but they must not take the place of the standby server.
	s.Require("*")
	e2e.StopServer(t, s.Standbys[standardStandby], devstack.StopImmediate)
	waitForCommit := s.BeginCommit("on", "INSERT INTO payment VALUES (1)")
	s.ExpectWaiting("1", published)

	e2e.StartServer(t, s.Standbys[standardStandby])
	waitForCommit()
}
