package e2e

import (
	"slices"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file tests each guarantee on servers that meet all requirements of docs/guarantees.md. None of
// its tests may be marked as slow, so that make test covers every guarantee.

// standardStandby is the name of the synchronous standby server.
const standardStandby = "a"

// newStandardOutbox returns an outbox with a synchronous standby server and three NATS replicas.
func newStandardOutbox(t *testing.T) *synchronous {
	t.Helper()

	// A block whose name is spelled in lowercase would replace the one of testenv, instead of adding to it.
	const natsConfig = "JetStream { sync_interval: always }"

	s := newSynchronousOn(t, clusterURL(t, "", 3, natsConfig), standardStandby)
	s.exec("ALTER SYSTEM SET max_slot_wal_keep_size = '1GB'")
	s.require(standardStandby)

	if replicas := s.openStream().CachedInfo().Config.Replicas; replicas != 3 {
		t.Fatalf("the stream has %d replicas, want 3", replicas)
	}

	// The guarantees must not depend on deduplication.
	s.updateStream(shortWindow)

	return s
}

func TestStandardSetupStoresEachEventOnce(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	writers := s.startLoad(2)

	for range 2 {
		f := s.startStreaming()
		s.waitStored(int(writers.written.Load()) + 1)
		f.Kill()
	}

	f := s.startStreaming()
	writers.end()
	s.deliverAll()
	f.stop()

	// This leader's publish is delayed in the network until its successor has published the same event.
	nats := testenv.NewProxy(t, testenv.AddressOf(t, testenv.ConnectNATS(t, s.natsURL).ConnectedUrl()))
	s.forwarderNATSURL = "nats://" + nats.Address()
	former := s.startStreaming()
	s.insert("before", 1)
	s.deliverAll()

	nats.Hold(testenv.ToServer)
	s.insert("delayed", 1)
	former.waitMetricBetween("outbox_cdc_oldest_unacked_seconds", 0.2, testenv.Timeout.Seconds())
	former.Signal(syscall.SIGSTOP)
	s.exec("SELECT pg_terminate_backend(" + s.walsenderPID() + ")")

	s.forwarderNATSURL = s.natsURL
	s.startStreaming()
	s.deliverAll()
	s.waitStatusUpdates(2)

	nats.Resume()
	former.Signal(syscall.SIGCONT)
	former.waitState("standby")

	s.insert("after", 1)
	s.expectCommitOrder()
}

func TestStandardSetupPublishesInOrder(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	f := s.startStreaming()

	// The row that is inserted first commits last.
	late := s.begin(appendPaymentSQL)
	s.insert("early", 1)
	if err := late.Commit(t.Context()); err != nil {
		t.Fatal(err)
	}

	want := slices.Concat(s.idsOf("early"), s.idsOf("1"))
	s.deliverAll()
	s.expectStored(want...)

	recreateSlot := func() {
		s.dropSlot()
		s.createSlot()
	}

	for _, interrupt := range []func(){s.advanceSlot, recreateSlot, s.dropSlot} {
		f.stop()
		s.insertUnversioned("a", 2)
		interrupt()
		s.insertUnversioned("a", 2)
		want = append(want, s.rows()[len(want):]...)

		f = s.startStreaming()
		s.expectStored(want...)
		s.deliverAll()
	}

	// The stream loses its newest messages.
	restore := s.backUpStream()
	s.insert("lost", 3)
	s.deliverAll()
	f.stop()
	restore()
	s.insert("newest", 2)
	want = append(want, s.rows()[len(want):]...)

	s.startStreaming()
	s.expectStored(want...)
}

func TestStandardSetupPublishesOnlyReplicatedCommits(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	s.startStreaming()
	s.insert("before", 2)
	s.deliverAll()
	published := s.rows()

	// Only one of these two transactions waits for the standby server itself.
	resume := s.freeze(standardStandby)
	s.insert("local", 1)
	waitForCommit := s.beginCommit("on", appendPaymentSQL)
	s.expectWaiting("1", published)

	resume()
	waitForCommit()
	s.expectAll()
}

func TestStandardSetupIsolatesBadRows(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	s.startStreaming()

	bad := []string{
		s.insertEvent("oversized", jsonString(2<<20)),
		s.insertEvent("invalid subject", "{}", s.stream+".a b"),
		s.insertEvent("foreign subject", "{}", "elsewhere"),
		s.value(`SELECT outbox_append('order', 'invalid headers', 'placed', '{}', headers => '{"a b": "c"}')::text`),
	}

	// These events wait behind the bad ones.
	for _, aggregate := range []string{"oversized", "invalid subject", "foreign subject", "invalid headers"} {
		s.insertEvent(aggregate, "{}")
	}

	s.insert("other", 3)
	s.deliverAllButDeadLetters()
	s.expectDeadLetters(bad...)
	s.expectStored(s.idsOf("other")...)
}

func TestStandardSetupKeepsADiscardFinal(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	f := s.startStreaming()

	discarded := s.insertHold("a", 1)
	held := s.rows()[1]
	s.deliverAllButDeadLetters()
	s.succeed("dead-letter", "discard", "--all", "--yes")
	s.deliverAll()
	f.stop()

	// The row could now be published, and both the recovery and the replay read it from the table.
	s.exec(correctTopicsSQL)
	s.dropSlot()
	s.startStreaming()
	s.deliverAll()
	s.succeed("replay", "--since", "1h")
	s.deliverAll()
	expectIDs(t, s.publishedIDs(), []string{held, held})

	s.succeed("replay", "--event-id", discarded)
	s.deliverAll()
	expectIDs(t, s.publishedIDs(), []string{held, held, discarded})
}

func TestStandardSetupEndsAWaitOnlyAfterDelivery(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	s.insert("backlog", 40)
	s.run("wait", "--timeout", "1s").WaitExit(exitFailed, testenv.Timeout)

	// The rate limit makes the backlog outlast the start of wait.
	f := s.startStreaming("--rate", "20")
	s.deliverAll()
	expectIDs(t, s.publishedIDs(), s.rows())
	f.stop()

	// The slot's position does not show that these rows are missing.
	skipByAdvancingSlot(s.outbox)
	s.startStreaming("--recover=false")
	s.run("wait").WaitExit(exitOperator, 2*testenv.Timeout)

	s.succeed("recover")
	s.deliverAll()
	expectIDs(t, s.publishedIDs(), s.rows())

	s.insertHold("a", 1)
	s.deliverAllButDeadLetters()
}

func TestStandardSetupLeavesOtherTransactionsAlone(t *testing.T) {
	t.Parallel()

	s := newStandardOutbox(t)
	other := s.sibling(inTable("other"), func(o *outbox) { o.bypassProxies() })
	other.startStreaming()
	f := s.startStreaming()

	// A forwarder that hangs blocks neither a producer nor another outbox.
	f.Signal(syscall.SIGSTOP)
	s.beginCommit("on", appendPaymentSQL)()
	other.insert("a", 2)
	other.expectAll()
	f.Signal(syscall.SIGCONT)

	s.deliverAll()
	published := s.rows()

	// This setting matches the forwarders too, but they must not take the place of the standby server.
	s.require("*")
	stopServer(t, s.standbys[standardStandby], devstack.StopImmediate)
	waitForCommit := s.beginCommit("on", "INSERT INTO payment VALUES (1)")
	s.expectWaiting("1", published)

	startServer(t, s.standbys[standardStandby])
	waitForCommit()
}
