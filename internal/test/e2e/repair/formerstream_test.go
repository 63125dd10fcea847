package repair

import (
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// ageStream makes the stream begin at sequence n+1, and leaves no rows of the earlier events.
func ageStream(o *e2e.Outbox, n int) {
	o.TB.Helper()

	o.InsertTx("expired", n)
	o.DeliverAll()
	o.ExpectPrune(e2e.Pruned{Deleted: n})
	o.Purge()
}

// moveTo makes the commands use another NATS server, and creates the stream there unless it exists.
func moveTo(o *e2e.Outbox, natsURL string) {
	o.TB.Helper()

	cfg := o.StreamConfig(testenv.JetStream(o.TB, o.NATSURL))
	o.NATSURL = natsURL
	o.BypassProxies()

	if _, err := testenv.JetStream(o.TB, natsURL).CreateStream(o.TB.Context(), cfg); err != nil {
		o.TB.Fatal(err)
	}
}

// The sequences of the interim stream all precede those of the backup, as if their messages had aged out.
func TestReturningBackupGetsInterimEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, create := range map[string]func(*testing.T) *e2e.Outbox{
		"one server": func(t *testing.T) *e2e.Outbox { return e2e.NewOutbox(t, testenv.SharedNATS(t)) },
		"cluster":    func(t *testing.T) *e2e.Outbox { return e2e.NewNATSCluster(t, e2e.ShortWindow).Outbox },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := create(t)
			o.StartStreaming()
			ageStream(o, 100)
			o.Insert("backed up", 10)
			o.DeliverAll()

			restore := o.BackUpStream()

			o.RecreateStream(e2e.ShortWindow)
			o.ExpectRecover(e2e.Recovered{Queued: 10})
			o.Insert("interim", 5)
			o.DeliverAll()

			restore()
			o.Insert("later", 1)
			o.ExpectUndamaged()
			o.ExpectAll()
		})
	}
}

// The stream agrees with none of the restored receipts, but its messages are older than the newest of them.
func TestRestoringBothServersInventsNoOrphans(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.Postgres(t)
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
	f := o.StartStreaming()
	ageStream(o, 100)

	o.InsertTx("pruned", 3)
	o.DeliverAll()
	o.ExpectPrune(e2e.Pruned{Deleted: 3})
	o.InsertTx("backed up", 2)
	o.DeliverAll()

	restoreStream := o.BackUpStream()

	o.RecreateStream(e2e.ShortWindow)
	o.ExpectRecover(e2e.Recovered{Queued: 2})
	o.Insert("interim", 1)
	o.DeliverAll()
	f.Stop()

	restoreDatabase := e2e.DumpInPlace(o, server, "--clean", "--if-exists")
	restoreStream()
	restoreDatabase()

	o.Succeed("recover")
	o.StartStreaming()
	o.ExpectUndamaged()
}

// backUpAfterPurge delivers 13 events, of which the backup has only the last 10.
func backUpAfterPurge(o *e2e.Outbox) (restore func()) {
	o.TB.Helper()

	f := o.StartStreaming()
	ageStream(o, 100)
	f.Stop()

	o.DeliverAndStop("purged", 3)
	o.Purge()
	o.DeliverAndStop("backed up", 10)

	return o.BackUpStream()
}

func TestEventsPurgedBeforeABackupAreNoGap(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	restore := backUpAfterPurge(o)
	o.DeliverAndStop("after the backup", 5)

	restore()
	o.StartStreaming()
	o.ExpectUndamaged()
	o.ExpectRecover(e2e.Recovered{})
	o.ExpectStored(o.Rows()[3:]...)
}

// The refill replaces the receipts of the purged events, so nothing shows that the backup's stream has had them.
func TestEventsOfOnlyAnInterimStreamAreAGap(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	restore := backUpAfterPurge(o)

	o.RecreateStream(e2e.ShortWindow)
	o.ExpectRecover(e2e.Recovered{Queued: 13})
	o.DeliverAndStop("interim", 5)

	restore()
	o.StartStreaming()
	o.WaitVerdict("missing", e2e.ExitOperator)

	o.ExpectAccept("gap", 3)
	o.ExpectUndamaged()
	o.ExpectStored(o.Rows()[3:]...)
}

func TestReturningBackupMayBeginWithForeignMessage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	ageStream(o, 100)
	f.Stop()

	o.DeliverAndStop("purged", 3)
	o.Purge()

	if _, err := testenv.JetStream(t, o.NATSURL).Publish(t.Context(), o.Stream+".foreign.message", nil); err != nil {
		t.Fatal(err)
	}

	o.DeliverAndStop("backed up", 10)
	restore := o.BackUpStream()

	o.RecreateStream(e2e.ShortWindow)
	o.ExpectRecover(e2e.Recovered{Queued: 13})
	o.DeliverAndStop("interim", 5)

	restore()
	o.StartStreaming()

	if report := o.WaitVerdict("missing", e2e.ExitOperator); report.GapEvents != 3 {
		t.Fatalf("the gap has %d rows, want the 3 that precede the backup", report.GapEvents)
	}

	o.ExpectRecover(e2e.Recovered{Queued: 3})
	o.ExpectUndamaged()
}

func TestMoveBackWaitsForRecover(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, remaining := range map[string]int{"with messages": 10, "empty": 0} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			formerURL := testenv.SharedNATS(t)

			o := e2e.NewOutbox(t, formerURL)
			f := o.StartStreaming()
			ageStream(o, 100)
			o.Insert("before", remaining)
			o.DeliverAll()
			f.Stop()

			moveTo(o, testenv.NATS(t).URL())
			o.ExpectRecover(e2e.Recovered{Queued: remaining})
			o.DeliverAndStop("interim", 5)

			moveTo(o, formerURL)
			o.WaitVerdict("stream-recreated", e2e.ExitOperator)
			o.ExpectPrune(e2e.Pruned{Kept: remaining + 5})
			o.ExpectRecover(e2e.Recovered{Queued: 5})

			o.StartStreaming()
			o.ExpectUndamaged()
			o.ExpectAll()
		})
	}
}

// copyStreamInPlace replaces the stream by one that has sourced its messages, which numbers them anew.
func copyStreamInPlace(o *e2e.Outbox) {
	o.TB.Helper()

	js := testenv.JetStream(o.TB, o.NATSURL)
	messages := len(o.Stored())
	original := o.StreamConfig(js)

	for _, cfg := range []jetstream.StreamConfig{{Name: o.Stream + "_COPY"}, original} {
		source := o.Stream
		o.Stream = cfg.Name
		cfg.Sources = []*jetstream.StreamSource{{Name: source}}

		if _, err := js.CreateStream(o.TB.Context(), cfg); err != nil {
			o.TB.Fatal(err)
		}

		o.WaitMessageCount(messages)
		o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.Sources = nil })
		testenv.DeleteStream(o.TB, js, source)
	}
}

func TestRowsBeforeACopiedStreamAreAGap(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("expired", 5)
	o.StartWithEvents(10).Stop()
	o.DeliverAndStop("kept", 5)

	// The copy begins in the middle of a receipt.
	o.Purge(jetstream.WithPurgeKeep(12))
	copyStreamInPlace(o)

	o.Succeed("recover")
	o.StartStreaming()

	if report := o.WaitVerdict("missing", e2e.ExitOperator); report.GapEvents != 8 {
		t.Fatalf("the gap has %d rows, want the 8 that precede the copy", report.GapEvents)
	}

	o.ExpectRecover(e2e.Recovered{Queued: 8})
	o.ExpectUndamaged()
}

func TestPurgeOfRestoredStreamIsNoDamage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("first", 5)
	o.BackUpStream()()

	o.StartStreaming()
	o.ExpectUndamaged()
	o.Purge()
	o.ExpectUndamaged()
}

func TestMoveBackNamesPrunedInterimEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	formerURL := testenv.SharedNATS(t)

	o := e2e.NewOutbox(t, formerURL)
	o.DeliverAndStop("before", 10)
	o.ExpectPrune(e2e.Pruned{Deleted: 10})

	moveTo(o, testenv.NATS(t).URL())
	o.ExpectRecover(e2e.Recovered{})
	o.DeliverAndStop("interim", 5)
	lost := o.Rows()
	o.ExpectPrune(e2e.Pruned{Deleted: 5})

	moveTo(o, formerURL)
	o.ExpectRecover(e2e.Recovered{})
	o.ExpectIncident(o.StartStreaming(), "lost", lost)
}
