package e2e

import (
	"slices"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// expectBackfill checks that the stream has each row once, as the original message of a backfill.
func (o *outbox) expectBackfill() {
	o.tb.Helper()

	o.deliverAll()
	expectIDs(o.tb, o.publishedIDs(), o.rows())

	for _, m := range o.published() {
		if m.Header.Get("Nats-Msg-Id") != backfillID(m) || m.Header.Get("Outbox-Republished") != "recover" {
			o.tb.Fatalf("message %d has the headers %v", m.Sequence, m.Header)
		}
	}

	o.succeed("verify")
}

func TestBackfillOutlastsAnEarlierDuplicateWindow(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, setUpAgain := range map[string]func(*outbox){
		"new slot": func(o *outbox) {
			o.succeed("setup", "--backfill", "all")
		},
		"existing slot": func(o *outbox) {
			o.succeed("publication", "create")
			o.createSlot()
			o.succeed("setup", "--backfill", "all")
		},
		"slot from recover": func(o *outbox) {
			o.succeed("setup", "--backfill", "all", "--no-slot")
			o.succeed("recover")
		},
		"slot from another program": func(o *outbox) {
			o.succeed("setup", "--backfill", "all", "--no-slot")
			o.createSlot()
		},
		"rows reported as a gap": func(o *outbox) {
			o.succeed("setup", "--backfill", "all", "--no-slot")
			o.createSlot()

			f := o.startStreaming("--recover=false")
			o.waitVerdict("missing", exitOperator)
			f.stop()

			o.succeed("recover")
		},
		"slot lost before the start": func(o *outbox) {
			o.succeed("setup", "--backfill", "all")
			o.dropSlot()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			o.deliverAndStop("earlier", 5)
			o.succeed("uninstall", "--yes")
			o.purge()

			setUpAgain(o)
			o.startStreaming()
			o.expectBackfill()
		})
	}
}

func TestBackfillRepeatsOnlyRemovedMessages(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("earlier", 5)
	o.succeed("uninstall", "--yes")
	o.purge(jetstream.WithPurgeSequence(3))

	o.succeed("setup", "--backfill", "all")
	o.startStreaming()
	o.deliverAll()

	rows := o.rows()
	expectIDs(t, o.publishedIDs(), slices.Concat(rows[2:], rows[:2]))
	o.succeed("verify")
}

func TestEarlierSerialIDsHideNoDeferredBackfill(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), withTable(createSerialTableSQL))
	o.deliverAndStop("earlier", 5)
	published := o.publishedIDs()

	o.succeed("uninstall", "--yes")
	o.exec("TRUNCATE outbox RESTART IDENTITY")
	o.insert("new", 3)

	o.succeed("setup", "--backfill", "all", "--no-slot")
	o.createSlot()
	o.startStreaming()
	o.deliverAll()

	expectIDs(t, o.publishedIDs(), slices.Concat(published, o.idsOf("new")))
}

// The receipts are written by the next leader, from the messages, and then have to restore them.
func TestBackfillKeepsItsIDsThroughTakeoverAndRollback(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t)
	o := newOutbox(t, server.URL())
	o.deliverAndStop("earlier", 5)
	o.succeed("uninstall", "--yes")
	o.recreateStream(func(*jetstream.StreamConfig) {})

	o.succeed("setup", "--backfill", "all")
	snapshot := testenv.SnapshotStores(t, server)

	o.exec("ALTER TABLE outbox_cdc.outbox_receipt ADD CONSTRAINT unwritable CHECK (state <> 'stored' OR events = 0)")
	f := o.startStreaming()
	o.waitStored(5)
	f.Kill()
	o.exec("ALTER TABLE outbox_cdc.outbox_receipt DROP CONSTRAINT unwritable")

	f = o.startStreaming()
	o.expectBackfill()

	snapshot.PowerFailure()
	f.waitLog("the stream has lost its newest messages")
	o.expectBackfill()
}

func TestRecoveryAfterLostSlotKeepsMessageIDs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.insert("missed", 3)
	o.dropSlot()

	o.startStreaming()
	o.deliverAll()

	expectIDs(t, testenv.MessageIDs(o.published()), o.rows())
}
