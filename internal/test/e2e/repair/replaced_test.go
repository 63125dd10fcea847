package repair

import (
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestReissuedIDsOfANewTableArePublished(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, test := range map[string]struct {
		interrupt func(*e2e.Outbox)
		verdict   string
		exitCode  int
	}{
		"slot kept": {func(*e2e.Outbox) {}, "delivering", e2e.ExitOK},

		// The slot may have had further events of the former table.
		"slot dropped": {(*e2e.Outbox).DropSlot, "incident", e2e.ExitOperator},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
			o.DeliverAndStop("former", 3)

			o.Exec(e2e.KeepRowsAnHourSQL, "DROP TABLE outbox", e2e.CreateSerialTableSQL)
			o.Insert("unpublished", 5)
			o.PublishTable()
			e2e.ExpectError(t, o.Run("recover"), e2e.ExitOperator, "has been replaced", "outbox-cdc start")
			test.interrupt(o)

			for _, command := range [][]string{{"prune", "--retention", "1s"}, {"show", "--event-id", "1"}} {
				e2e.ExpectError(t, o.Run(command...), e2e.ExitOperator, "has been replaced", "outbox-cdc start")
			}

			o.StartStreaming()
			o.ExpectSerialIDs(1, 2, 3, 1, 2, 3, 4, 5)
			o.WaitVerdict(test.verdict, test.exitCode)
		})
	}
}

func TestBacklogOfAFormerTableCoversNoRow(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	o.Insert("former", 3)

	o.Exec("DROP TABLE outbox", e2e.CreateSerialTableSQL)
	o.Insert("unpublished", 2)
	o.PublishTable()
	o.Insert("published", 2)

	e2e.ExpectError(t, o.Run("recover"), e2e.ExitOperator, "has been replaced", "outbox-cdc start")

	o.StartStreaming()
	o.ExpectSerialIDs(1, 2, 3, 1, 2, 3, 4)
}

// The sequence reaches the IDs of the former table only after the forwarder has seen the new one.
func TestFormerReceiptsCoverNoLaterRow(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	o.DeliverAndStop("former", 5)
	o.Exec(e2e.KeepRowsAnHourSQL)

	f := o.StartStreaming()
	o.Exec("DROP TABLE outbox;" + e2e.CreateSerialTableSQL + "; ALTER PUBLICATION " + o.Slot + " ADD TABLE outbox")
	o.Insert("published", 1)
	o.DeliverAll()
	f.Stop()

	e2e.SkipByAdvancingSlot(o)
	o.StartStreaming()
	o.DeliverAll()

	o.ExpectSerialIDs(1, 2, 3, 4, 5, 1, 2, 3, 4)
	o.WaitVerdict("delivering", e2e.ExitOK)
}

func TestCopiedTableWithUUIDsKeepsItsReceipts(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const rebuildSQL = `
		CREATE TABLE rebuilt (LIKE outbox INCLUDING ALL);
		INSERT INTO rebuilt OVERRIDING SYSTEM VALUE SELECT * FROM outbox;
		DROP TABLE outbox;
		ALTER TABLE rebuilt RENAME TO outbox;
		ALTER TABLE outbox ALTER id RESTART WITH 100`

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(e2e.ShortWindow)
	o.DeliverAndStop("copied", 3)

	o.Exec(rebuildSQL)
	o.Insert("unpublished", 2)
	o.PublishTable()

	o.StartStreaming()
	o.DeliverAll()
	o.ExpectStored(slices.Concat(o.IDsOf("copied"), o.IDsOf("unpublished"))...)
	o.WaitVerdict("delivering", e2e.ExitOK)
}

// The slot misses the last row of the former table. The new table has every delivered ID again, so no row seems deleted.
func TestQueuedReplayMakesNoRebuildAnIncident(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const rebuildSQL = `
		CREATE TABLE rebuilt (LIKE outbox INCLUDING ALL EXCLUDING DEFAULTS);
		INSERT INTO rebuilt OVERRIDING SYSTEM VALUE SELECT * FROM outbox;
		DROP TABLE outbox;
		ALTER TABLE rebuilt RENAME TO outbox`

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	o.DeliverAndStop("copied", 3)
	o.Succeed("replay", "--event-id", "2")

	o.Exec(rebuildSQL)
	o.PublishTable()

	o.StartStreaming()
	o.DeliverAll()
	o.WaitVerdict("delivering", e2e.ExitOK)
}

func TestReissuedIDsHideNoLossOfTheSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, interrupt := range map[string]func(*e2e.Outbox){
		"slot dropped":  (*e2e.Outbox).DropSlot,
		"slot advanced": (*e2e.Outbox).AdvanceSlot,
		"event queued": func(o *e2e.Outbox) {
			o.DropSlot()
			o.ExpectRecover(e2e.Recovered{Queued: 1})
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
			o.DeliverAndStop("former", 3)
			o.Insert("lost", 1)
			interrupt(o)

			o.Exec("DROP TABLE outbox", e2e.CreateSerialTableSQL)
			o.Insert("new", 5)
			o.PublishTable()

			o.StartStreaming()
			o.WaitVerdict("incident", e2e.ExitOperator)
		})
	}
}
