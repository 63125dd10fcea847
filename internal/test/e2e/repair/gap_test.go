package repair

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestGapIsShownUntilRecoverClosesIt(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	for name, skip := range map[string]func(*e2e.Outbox){
		"slot advanced":       e2e.SkipByAdvancingSlot,
		"slot recreated":      e2e.SkipByRecreatingSlot,
		"publication changed": e2e.MissByChangingPublication,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.UpdateStream(e2e.ShortWindow)
			o.DeliverAndStop("before", 2)
			skip(o)
			o.Insert("after", 2)

			f := o.StartStreaming("--recover=false")
			f.WaitLine(`"msg":"events are missing"`, 30*time.Second)
			o.ExpectGap(f)

			o.ExpectRecover(e2e.Recovered{Queued: e2e.GapSize})
			o.ExpectGapClosed(f)

			// By default, the forwarder closes the same gap automatically.
			f.Stop()
			o.Exec("UPDATE outbox SET aggregate_id = 'recovered' WHERE aggregate_id = 'skipped'")
			skip(o)
			f = o.Start()
			f.WaitLog("events are missing")
			o.ExpectGapClosed(f)
		})
	}
}

func TestRunningForwarderFindsAndClosesAGap(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := e2e.NewOutbox(t, testenv.SharedNATS(t))

	// Closing a first gap shows that the audit at the start of the session is over.
	e2e.MissByChangingPublication(o)
	f := o.Start()
	f.WaitLog("events are missing")
	o.ExpectGapClosed(f)

	e2e.MissByChangingPublication(o)
	f.WaitLine(`"msg":"events are missing"`, 2*time.Minute)
	o.ExpectGapClosed(f)
}

func TestOnlyAcceptGivesUpAGap(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	e2e.SkipByRecreatingSlot(o)
	o.InsertEvent("dead", "1", "elsewhere")
	f := o.StartStreaming("--recover=false")
	f.WaitLog("events are missing")
	o.WaitConfirmed()

	o.Run("dead-letter", "discard", "--all", "--yes").WaitExit(0, testenv.Timeout)
	o.ExpectGap(f)
	o.ExpectPrune(e2e.Pruned{Deleted: 1})

	e2e.ExpectError(t, o.Run("accept", "gap"), e2e.ExitUsage, "8 hexadecimal digits", "outbox-cdc accept")
	e2e.ExpectError(t, o.Run("accept", "0123abcd"), e2e.ExitUsage, "nothing to accept has the ID", "outbox-cdc accept")
	o.ExpectOutput("3 events missing", "accept")
	o.ExpectAccept("gap", e2e.GapSize)
	o.ExpectPrune(e2e.Pruned{Deleted: e2e.GapSize})
	o.ExpectGapClosed(f)
}

func TestRecreatedTableLeavesAGap(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming("--recover=false")

	o.Exec(`
		CREATE TABLE replacement (LIKE outbox INCLUDING ALL);
		DROP TABLE outbox;
		ALTER TABLE replacement RENAME TO outbox`)
	o.Insert("unpublished", e2e.GapSize)
	o.Exec(fmt.Sprint(f.WaitState("failed")["hint"]))
	o.ExpectGap(f)

	o.ExpectRecover(e2e.Recovered{Queued: e2e.GapSize})
	o.ExpectGapClosed(f)
}

func TestPublicationWithoutInsertsLeavesAGap(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()
	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Exec("ALTER PUBLICATION " + o.Slot + " SET (publish = 'update')")
	o.Insert("unpublished", e2e.GapSize)

	o.Exec(fmt.Sprint(o.Start().WaitState("failed")["hint"]))
	f := o.StartStreaming("--recover=false")
	o.ExpectGap(f)

	o.ExpectRecover(e2e.Recovered{Queued: e2e.GapSize})
	o.ExpectGapClosed(f)
}

// Patroni recreates a permanent slot as soon as it is missing, even while recover is replacing it.
func TestRecoverYieldsToAConcurrentlyCreatedSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutboxOn(t, testenv.CopyPostgres(t, nil), testenv.SharedNATS(t))
	o.UpdateStream(e2e.ShortWindow)
	o.DropSlot()
	o.Insert("skipped", e2e.GapSize)

	// The open transaction delays the creation of recover's temporary slot, and recover is frozen
	// there while the other slot appears.
	open := o.Begin("SELECT pg_current_xact_id()")
	p := o.Run("recover")
	o.ExpectValue("1", "SELECT count(*)::text FROM pg_replication_slots WHERE temporary")
	p.Signal(syscall.SIGSTOP)

	if err := open.Rollback(t.Context()); err != nil {
		t.Fatal(err)
	}

	o.CreateSlot()
	o.Insert("in the new slot", 2)
	p.Signal(syscall.SIGCONT)
	p.WaitExit(e2e.ExitOK, testenv.Timeout)

	o.ExpectRecover(e2e.Recovered{})
	o.ExpectGapClosed(o.StartStreaming("--recover=false"))
	o.ExpectAll()
}
