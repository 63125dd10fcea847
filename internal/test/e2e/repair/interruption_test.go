package repair

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMissedRowsArriveBeforeNewerOnes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// thenRun has a command create the slot.
	thenRun := func(args ...string) func(*e2e.Outbox) {
		return func(o *e2e.Outbox) {
			e2e.SkipByDroppingSlot(o)
			o.Succeed(args...)
		}
	}

	for name, test := range map[string]struct {
		skip  func(*e2e.Outbox)
		flags []string
	}{
		"slot dropped":        {skip: e2e.SkipByDroppingSlot},
		"slot advanced":       {skip: e2e.SkipByAdvancingSlot},
		"slot recreated":      {skip: e2e.SkipByRecreatingSlot},
		"publication changed": {skip: e2e.MissByChangingPublication},
		"publication changed during a backlog": {skip: func(o *e2e.Outbox) {
			o.Insert("older", 2)
			e2e.MissByChangingPublication(o)
		}},
		"recover during a backlog": {skip: func(o *e2e.Outbox) {
			o.Insert("older", 2)
			e2e.MissByChangingPublication(o)
			o.Succeed("recover")
		}},
		"publication changed twice during a backlog": {skip: func(o *e2e.Outbox) {
			for _, aggregate := range []string{"first", "second"} {
				o.Exec("ALTER PUBLICATION " + o.Slot + " SET (publish = '')")
				o.Insert(aggregate+" missed", 2)
				o.Exec("ALTER PUBLICATION " + o.Slot + " SET (publish = 'insert')")
				o.Insert(aggregate+" in the slot", 2)
			}
		}},
		"slot advanced and table unpublished": {skip: func(o *e2e.Outbox) {
			e2e.SkipByAdvancingSlot(o)
			o.Insert("in the slot", 2)
			e2e.MissByChangingPublication(o)
		}},
		"slot advanced and publication recreated": {skip: func(o *e2e.Outbox) {
			e2e.SkipByAdvancingSlot(o)
			o.Insert("decodable", 2)

			o.Exec("DROP PUBLICATION " + o.Slot)
			o.Insert("undecodable", 2)
			o.Succeed("publication", "create")
		}},
		"publication changed after a crash": {skip: func(o *e2e.Outbox) {
			// The slot still holds events that have receipts.
			o.Query("SELECT pg_copy_logical_replication_slot($1, $2)::text", o.Slot, o.Slot+"_copy")
			o.DeliverAndStop("unconfirmed", 2)
			o.DropSlot()
			o.Query("SELECT pg_copy_logical_replication_slot($1, $2)::text", o.Slot+"_copy", o.Slot)

			o.Insert("older", 2)
			e2e.MissByChangingPublication(o)
		}},
		"start --setup": {skip: e2e.SkipByDroppingSlot, flags: []string{"--setup"}},
		"setup":         {skip: thenRun("setup"), flags: []string{"--recover=false"}},
		"slot create":   {skip: thenRun("slot", "create"), flags: []string{"--recover=false"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.UpdateStream(e2e.ShortWindow)
			o.DeliverAndStop("before", 2)

			test.skip(o)
			o.Insert("after", 2)

			o.StartStreaming(test.flags...)
			o.WaitStored(len(o.Rows()))
			o.DeliverAll()
			o.ExpectAll()
			o.WaitVerdict("delivering", e2e.ExitOK)
		})
	}
}

// A crash can undo an advance, because PostgreSQL may not save the slot's position until the next checkpoint.
func TestUndoneAdvanceRepeatsNoRecoveredRow(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const copySlotSQL = "SELECT pg_copy_logical_replication_slot($1, $2)::text"

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("before", 2)
	o.Query(copySlotSQL, o.Slot, o.Slot+"_saved")

	deadLetter := o.InsertEvent("skipped", "{}", "invalid subject")
	o.Insert("skipped", 2)
	o.AdvanceSlot()
	o.ExpectRecover(e2e.Recovered{Queued: 3})

	o.DropSlot()
	o.Query(copySlotSQL, o.Slot+"_saved", o.Slot)

	o.StartStreaming()
	o.DeliverAllButDeadLetters()
	o.ExpectDeadLetters(deadLetter)
	o.ExpectValue("3", "SELECT count(*)::text FROM "+e2e.DeadLetterTable)
}

func TestBacklogOfADroppedTableArrivesFirst(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("before", 2)
	o.Insert("older", 2)
	formerRows := o.Rows()

	o.Exec("CREATE TABLE successor (LIKE outbox INCLUDING ALL); DROP TABLE outbox; ALTER TABLE successor RENAME TO outbox")
	o.Insert("skipped", 2)
	o.Exec("ALTER PUBLICATION " + o.Slot + " ADD TABLE outbox")
	o.Insert("after", 2)

	o.StartStreaming()
	o.ExpectStored(append(formerRows, o.Rows()...)...)
}

func TestRunningLeaderKeepsOrderAcrossPublicationChange(t *testing.T) {
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartStreaming()
	o.Insert("before", 2)
	o.DeliverAll()

	e2e.MissByChangingPublication(o)
	o.Insert("after", 2)

	o.DeliverAll()
	o.ExpectAll()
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

	// Each case leaves GapSize rows without a receipt, and no forwarder running.
	for name, makeGap := range map[string]func(*e2e.Outbox){
		"nothing explains it": func(o *e2e.Outbox) {
			f := o.StartStreaming()
			o.DeliverAll()

			o.Exec("DELETE FROM outbox_cdc.outbox_receipt WHERE number < (SELECT max(number) FROM outbox_cdc.outbox_receipt)")
			o.Exec("UPDATE outbox_cdc.outbox_receipt SET event_ids = '{}', positions = ''")
			e2e.ExpectError(o.TB, o.Run("wait"), e2e.ExitOperator, "missing", "outbox-cdc recover")
			f.Stop()
		},
		"the type of the ID has changed": func(o *e2e.Outbox) {
			o.Exec(`
				ALTER TABLE outbox
				ALTER event_id DROP DEFAULT,
				ALTER event_id TYPE uuid USING event_id::uuid,
				ALTER event_id SET DEFAULT gen_random_uuid()`)
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(createTableSQL))
			o.DeliverAndStop("before", e2e.GapSize)

			makeGap(o)
			o.DropSlot()

			f := o.StartStreaming()
			id := o.InsertEvent("after", "{}")
			o.WaitStored(e2e.GapSize + 1)
			f.WaitMetric("outbox_cdc_gap_events", e2e.GapSize)
			o.WaitVerdict("missing", e2e.ExitOperator)

			o.ExpectAccept("gap", e2e.GapSize)
			o.DeliverAll()
			o.WaitVerdict("delivering", e2e.ExitOK)

			if published := o.PublishedIDs(); len(published) != e2e.GapSize+1 || published[e2e.GapSize] != id {
				t.Errorf("stream holds %s, want the old events once, and then %s", e2e.Summary(published), id)
			}
		})
	}
}
