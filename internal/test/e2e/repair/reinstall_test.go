package repair

import (
	"slices"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// expectBackfill checks that the stream has each row once, as the original message of a backfill.
func expectBackfill(o *e2e.Outbox) {
	o.TB.Helper()

	o.DeliverAll()
	e2e.ExpectIDs(o.TB, o.PublishedIDs(), o.Rows())

	for _, m := range o.Published() {
		if m.Header.Get("Nats-Msg-Id") != e2e.BackfillID(m) || m.Header.Get("Outbox-Republished") != "recover" {
			o.TB.Fatalf("message %d has the headers %v", m.Sequence, m.Header)
		}
	}

	o.Succeed("verify")
}

func TestBackfillOutlastsAnEarlierDuplicateWindow(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, setUpAgain := range map[string]func(*e2e.Outbox){
		"new slot": func(o *e2e.Outbox) {
			o.Succeed("setup", "--backfill", "all")
		},
		"existing slot": func(o *e2e.Outbox) {
			o.Succeed("publication", "create")
			o.CreateSlot()
			o.Succeed("setup", "--backfill", "all")
		},
		"slot from recover": func(o *e2e.Outbox) {
			o.Succeed("setup", "--backfill", "all", "--no-slot")
			o.Succeed("recover")
		},
		"slot from another program": func(o *e2e.Outbox) {
			o.Succeed("setup", "--backfill", "all", "--no-slot")
			o.CreateSlot()
		},
		"rows reported as a gap": func(o *e2e.Outbox) {
			o.Succeed("setup", "--backfill", "all", "--no-slot")
			o.CreateSlot()

			f := o.StartStreaming("--recover=false")
			o.WaitVerdict("missing", e2e.ExitOperator)
			f.Stop()

			o.Succeed("recover")
		},
		"slot lost before the start": func(o *e2e.Outbox) {
			o.Succeed("setup", "--backfill", "all")
			o.DropSlot()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.DeliverAndStop("earlier", 5)
			o.Succeed("uninstall", "--yes")
			o.Purge()

			setUpAgain(o)
			o.StartStreaming()
			expectBackfill(o)
		})
	}
}

func TestBackfillRepeatsOnlyRemovedMessages(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("earlier", 5)
	o.Succeed("uninstall", "--yes")
	o.Purge(jetstream.WithPurgeSequence(3))

	o.Succeed("setup", "--backfill", "all")
	o.StartStreaming()
	o.DeliverAll()

	rows := o.Rows()
	e2e.ExpectIDs(t, o.PublishedIDs(), slices.Concat(rows[2:], rows[:2]))
	o.Succeed("verify")
}

func TestEarlierSerialIDsHideNoDeferredBackfill(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	o.DeliverAndStop("earlier", 5)
	published := o.PublishedIDs()

	o.Succeed("uninstall", "--yes")
	o.Exec("TRUNCATE outbox RESTART IDENTITY")
	o.Insert("new", 3)

	o.Succeed("setup", "--backfill", "all", "--no-slot")
	o.CreateSlot()
	o.StartStreaming()
	o.DeliverAll()

	e2e.ExpectIDs(t, o.PublishedIDs(), slices.Concat(published, o.IDsOf("new")))
}

// The receipts are written by the next leader, from the messages, and then have to restore them.
func TestBackfillKeepsItsIDsThroughTakeoverAndRollback(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t)
	o := e2e.NewOutbox(t, server.URL())
	o.DeliverAndStop("earlier", 5)
	o.Succeed("uninstall", "--yes")
	o.RecreateStream(func(*jetstream.StreamConfig) {})

	o.Succeed("setup", "--backfill", "all")
	snapshot := testenv.SnapshotStores(t, server)

	o.Exec("ALTER TABLE outbox_cdc.outbox_receipt ADD CONSTRAINT unwritable CHECK (state <> 'stored' OR events = 0)")
	f := o.StartStreaming()
	o.WaitStored(5)
	f.Kill()
	o.Exec("ALTER TABLE outbox_cdc.outbox_receipt DROP CONSTRAINT unwritable")

	f = o.StartStreaming()
	expectBackfill(o)

	snapshot.PowerFailure()
	f.WaitLog("the stream has lost its newest messages")
	expectBackfill(o)
}

func TestRecoveryAfterLostSlotKeepsMessageIDs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Insert("missed", 3)
	o.DropSlot()

	o.StartStreaming()
	o.DeliverAll()

	e2e.ExpectIDs(t, testenv.MessageIDs(o.Published()), o.Rows())
}
