package repair

import (
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	insertAndDeleteSQL = "SELECT outbox_append('order', '1', 'placed', '{}'); DELETE FROM outbox"
	beginWritingSQL    = "LOCK TABLE outbox IN ROW EXCLUSIVE MODE"
)

// holdRecover starts recover for a missing slot, and keeps it waiting for a writer until release is called.
func holdRecover(o *e2e.Outbox) (recovery *testenv.Program, release func()) {
	o.TB.Helper()

	const isListingWritersSQL = `
		SELECT (count(*) > 0)::text
		FROM pg_stat_activity
		WHERE query LIKE '%virtualtransaction%' AND pid <> pg_backend_pid()
		  AND state = 'idle' AND EXISTS (SELECT FROM pg_replication_slots WHERE temporary)`

	writer := o.Begin(beginWritingSQL)
	recovery = o.Run("recover")
	o.ExpectValue("true", isListingWritersSQL)

	return recovery, func() {
		if err := writer.Rollback(o.TB.Context()); err != nil {
			o.TB.Fatal(err)
		}
	}
}

// deleteRowsAndIdle delivers an event whose row is deleted at once, and then leaves the ledger as it is after an
// idle hour: no receipt names an event any more.
func deleteRowsAndIdle(o *e2e.Outbox) {
	o.TB.Helper()

	o.Exec(insertAndDeleteSQL)

	f := o.StartStreaming()
	o.DeliverAll()
	f.Stop()
}

func TestCertainInterruptionsAreIncidentsIfRowsAreDeleted(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, interrupt := range map[string]func(*e2e.Outbox){
		"slot dropped":        e2e.SkipByDroppingSlot,
		"slot advanced":       e2e.SkipByAdvancingSlot,
		"slot recreated":      e2e.SkipByRecreatingSlot,
		"publication changed": e2e.MissByChangingPublication,
		"table replaced": func(o *e2e.Outbox) {
			o.Exec("CREATE TABLE n (LIKE outbox INCLUDING ALL); DROP TABLE outbox; ALTER TABLE n RENAME TO outbox")
			o.Insert("skipped", e2e.GapSize)
			o.PublishTable()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			deleteRowsAndIdle(o)

			interrupt(o)
			o.Exec("DELETE FROM outbox")

			f := o.Start()
			f.WaitLog("events may be lost")
			o.DeliverAllButLost()
			o.WaitVerdict("incident", e2e.ExitOperator)

			// One interruption is one incident.
			o.AcceptIncident(f, "lost")
			f.Stop()
			o.StartStreaming()
			o.DeliverAll()
			o.WaitVerdict("delivering", e2e.ExitOK)
		})
	}
}

// Another program creates the slot while recover is running. Its leader publishes a commit that waits for a
// synchronous standby, so that a receipt names a row that is not visible yet.
func TestInvisibleRowIsNoDeletionDuringRecover(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
	o.DeliverAndStop("delivered", 3)

	o.Exec("ALTER SYSTEM SET synchronous_standby_names = 'unreachable'", "ALTER SYSTEM SET synchronous_commit = local")
	server.Reload(t)
	o.DropSlot()

	recovery, release := holdRecover(o)
	o.CreateSlot()

	// A leader that recovers missed rows would wait for the command.
	o.StartStreaming("--wait-for-standby=false", "--recover=false")

	producer := o.Begin("SET synchronous_commit = on; SELECT outbox_append('order', '1', 'placed', '{}')")
	committed := make(chan error, 1)
	go func() { committed <- producer.Commit(t.Context()) }()

	o.ExpectValue("4", "SELECT sum(events)::text FROM outbox_cdc.outbox_receipt WHERE state = 'stored'")
	release()
	recovery.WaitExit(e2e.ExitOK, testenv.Timeout)

	o.Exec("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
	if err := <-committed; err != nil {
		t.Fatal(err)
	}

	o.DeliverAll()
	o.WaitVerdict("delivering", e2e.ExitOK)
}

// The leader has not stopped cleanly, so only the switch point shows that the slot is a new one.
func TestSlotRecreatedAfterAFailoverIsAnIncident(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t))
	deleteRowsAndIdle(p.Outbox)

	f := p.StartStreaming()
	p.WaitStandby()
	f.Kill()

	e2e.StopServer(t, p.Primary, devstack.StopFast)
	p.Promote()

	p.Exec(insertAndDeleteSQL, "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_type = 'logical'")
	p.CreateSlot()

	p.StartStreaming()
	p.WaitVerdict("incident", e2e.ExitOperator)
}

func TestCrashesAndOutagesAreNoIncidentIfRowsAreDeleted(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
	deleteRowsAndIdle(o)

	_, nats := o.UseProxies()
	f := o.StartStreaming()

	for _, disturb := range []func(){
		func() {
			f.Stop()
			f = o.StartStreaming()
		},
		func() {
			f.Kill()
			f = o.StartStreaming()
		},
		func() {
			e2e.StopServer(t, server, devstack.StopFast)
			e2e.StartServer(t, server)
		},

		// The forwarder advances the slot without a session, and is killed before its next one.
		func() {
			nats.Cut()
			f.WaitNotReady()
			o.ExpectValue("", "SELECT coalesce(walsender_pid::text, '') FROM outbox_cdc.outbox_source")
			o.WaitSlotReaches(e2e.WriteUnrelatedWAL(t, o.DatabaseURL), 4*testenv.Timeout)

			f.Signal(syscall.SIGKILL)
			nats.Heal()
			f = o.StartStreaming()
		},
	} {
		o.WaitSlotReaches(e2e.WriteUnrelatedWAL(t, o.DatabaseURL), testenv.Timeout)
		disturb()

		o.Exec(insertAndDeleteSQL)
		o.DeliverAll()
		o.WaitVerdict("delivering", e2e.ExitOK)
	}
}

// The backup ends in the middle of a receipt. The leader writes a new receipt for the part that the restored stream
// has, although prune has deleted those rows.
func TestRestoredStreamMakesNoDeletionOfPrunedRows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("before", 1)

	// The next leader reads both events back, so they share a receipt.
	o.Exec("ALTER TABLE outbox_cdc.outbox_receipt ADD CONSTRAINT unwritable CHECK (events = 0) NOT VALID")
	f := o.StartStreaming()
	o.Insert("in the backup", 1)
	o.WaitStored(2)
	restore := o.BackUpStream()
	lost := o.InsertEvent("after the backup", "{}")
	o.WaitStored(3)
	f.Kill()
	o.Exec("ALTER TABLE outbox_cdc.outbox_receipt DROP CONSTRAINT unwritable")

	f = o.StartStreaming()
	o.DeliverAll()
	f.Stop()

	o.ExpectPrune(e2e.Pruned{Deleted: 3})
	restore()

	f = o.StartStreaming()
	o.ExpectIncident(f, "lost", []string{lost})
	o.AcceptIncident(f, "lost")
	f.Stop()

	if finding, ok := o.Findings("check")["table-rows-deleted"]; ok {
		t.Errorf("check blames the application: %+v", finding)
	}

	// The replacement of a slot looks for deleted rows.
	o.DropSlot()
	o.Succeed("recover")
	o.StartStreaming()
	o.ExpectUndamaged()
}
