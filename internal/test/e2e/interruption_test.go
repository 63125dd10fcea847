package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMissedRowsArriveBeforeNewerOnes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// thenRun has a command create the slot.
	thenRun := func(args ...string) func(*outbox) {
		return func(o *outbox) {
			skipByDroppingSlot(o)
			o.succeed(args...)
		}
	}

	for name, test := range map[string]struct {
		skip  func(*outbox)
		flags []string
	}{
		"slot dropped":        {skip: skipByDroppingSlot},
		"slot advanced":       {skip: skipByAdvancingSlot},
		"slot recreated":      {skip: skipByRecreatingSlot},
		"publication changed": {skip: missByChangingPublication},
		"publication changed during a backlog": {skip: func(o *outbox) {
			o.insert("older", 2)
			missByChangingPublication(o)
		}},
		"recover during a backlog": {skip: func(o *outbox) {
			o.insert("older", 2)
			missByChangingPublication(o)
			o.succeed("recover")
		}},
		"publication changed twice during a backlog": {skip: func(o *outbox) {
			for _, aggregate := range []string{"first", "second"} {
				o.exec("ALTER PUBLICATION " + o.slot + " SET (publish = '')")
				o.insert(aggregate+" missed", 2)
				o.exec("ALTER PUBLICATION " + o.slot + " SET (publish = 'insert')")
				o.insert(aggregate+" in the slot", 2)
			}
		}},
		"slot advanced and table unpublished": {skip: func(o *outbox) {
			skipByAdvancingSlot(o)
			o.insert("in the slot", 2)
			missByChangingPublication(o)
		}},
		"slot advanced and publication recreated": {skip: func(o *outbox) {
			skipByAdvancingSlot(o)
			o.insert("decodable", 2)

			o.exec("DROP PUBLICATION " + o.slot)
			o.insert("undecodable", 2)
			o.succeed("publication", "create")
		}},
		"publication changed after a crash": {skip: func(o *outbox) {
			// The slot still holds events that have receipts.
			o.query("SELECT pg_copy_logical_replication_slot($1, $2)::text", o.slot, o.slot+"_copy")
			o.deliverAndStop("unconfirmed", 2)
			o.dropSlot()
			o.query("SELECT pg_copy_logical_replication_slot($1, $2)::text", o.slot+"_copy", o.slot)

			o.insert("older", 2)
			missByChangingPublication(o)
		}},
		"start --setup": {skip: skipByDroppingSlot, flags: []string{"--setup"}},
		"setup":         {skip: thenRun("setup"), flags: []string{"--recover=false"}},
		"slot create":   {skip: thenRun("slot", "create"), flags: []string{"--recover=false"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			o.updateStream(shortWindow)
			o.deliverAndStop("before", 2)

			test.skip(o)
			o.insert("after", 2)

			o.startStreaming(test.flags...)
			o.waitStored(len(o.rows()))
			o.deliverAll()
			o.expectAll()
			o.waitVerdict("delivering", exitOK)
		})
	}
}

func TestBacklogOfADroppedTableArrivesFirst(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("before", 2)
	o.insert("older", 2)
	formerRows := o.rows()

	o.exec("CREATE TABLE successor (LIKE outbox INCLUDING ALL); DROP TABLE outbox; ALTER TABLE successor RENAME TO outbox")
	o.insert("skipped", 2)
	o.exec("ALTER PUBLICATION " + o.slot + " ADD TABLE outbox")
	o.insert("after", 2)

	o.startStreaming()
	o.expectStored(append(formerRows, o.rows()...)...)
}

func TestRunningLeaderKeepsOrderAcrossPublicationChange(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startStreaming()
	o.insert("before", 2)
	o.deliverAll()

	missByChangingPublication(o)
	o.insert("after", 2)

	o.deliverAll()
	o.expectAll()
}

func TestOtherGapsWaitEvenForANewSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const createTableSQL = `
		CREATE TABLE outbox (
			id                bigserial PRIMARY KEY,
			event_id          text NOT NULL UNIQUE DEFAULT replace(gen_random_uuid()::text, '-', ''),
			aggregate_type    text,
			aggregate_id      text,
			aggregate_version bigint,
			event_type        text,
			topic             text,
			payload           jsonb
		)`

	// Each case leaves gapSize rows without a receipt, and no forwarder running.
	for name, makeGap := range map[string]func(*outbox){
		"nothing explains it": func(o *outbox) {
			f := o.startStreaming()
			o.deliverAll()

			o.exec("DELETE FROM outbox_cdc.outbox_receipt WHERE number < (SELECT max(number) FROM outbox_cdc.outbox_receipt)")
			o.exec("UPDATE outbox_cdc.outbox_receipt SET event_ids = '{}', positions = ''")
			expectError(o.tb, o.run("wait"), exitOperator, "missing", "outbox-cdc recover")
			f.stop()
		},
		"the type of the ID has changed": func(o *outbox) {
			o.exec(`
				ALTER TABLE outbox
				ALTER event_id DROP DEFAULT,
				ALTER event_id TYPE uuid USING event_id::uuid,
				ALTER event_id SET DEFAULT gen_random_uuid()`)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t), withTable(createTableSQL))
			o.deliverAndStop("before", gapSize)

			makeGap(o)
			o.dropSlot()

			f := o.startStreaming()
			id := o.insertEvent("after", "{}")
			o.waitStored(gapSize + 1)
			f.waitMetric("outbox_cdc_gap_events", gapSize)
			o.waitVerdict("missing", exitOperator)

			o.expectAccept("gap", gapSize)
			o.deliverAll()
			o.waitVerdict("delivering", exitOK)

			if published := o.publishedIDs(); len(published) != gapSize+1 || published[gapSize] != id {
				t.Errorf("stream holds %s, want the old events once, and then %s", summary(published), id)
			}
		})
	}
}
