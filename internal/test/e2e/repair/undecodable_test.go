package repair

import (
	"fmt"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// recreatePublication leaves a change in the WAL at which the publication does not exist.
func recreatePublication(o *e2e.Outbox) {
	o.TB.Helper()

	o.Exec("DROP PUBLICATION "+o.Slot,
		"CREATE TABLE schema_migrations AS SELECT 1",
		fmt.Sprintf("CREATE PUBLICATION %s FOR TABLE outbox WITH (publish = 'insert')", o.Slot))
}

// insertAndDelete commits events that only the slot has afterwards, and returns their IDs.
func insertAndDelete(o *e2e.Outbox, transactions, eventsEach int) []string {
	o.TB.Helper()

	for n := range transactions {
		o.InsertTx(fmt.Sprint("deleted", n), eventsEach)
	}

	ids := o.Rows()
	o.Exec("DELETE FROM outbox")

	return ids
}

// expectUndecodable waits until a forwarder has failed to decode the slot. Every hint must lead to recover.
func expectUndecodable(o *e2e.Outbox, f *e2e.Forwarder) {
	o.TB.Helper()

	f.WaitLine(`"hint":"outbox-cdc recover.*"code":"slot-undecodable","state":"failed"`, 4*testenv.Timeout)
	o.WaitVerdict("slot-undecodable", e2e.ExitOperator)

	for _, command := range []string{"status", "check"} {
		e2e.ExpectError(o.TB, o.Run(command), e2e.ExitOperator, "cannot decode the slot", "outbox-cdc recover")
	}
}

// Two forwarders take the broken slot from each other, and each turn decodes the whole backlog. Alongside other tests,
// that can take minutes, so this test is not parallel.
func TestReplacementWaitsForTheReadableEvents(t *testing.T) {
	testenv.Slow(t)

	for name, forwarders := range map[string]int{"alone": 1, "with a standby": 2} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.UpdateStream(e2e.ShortWindow)

			deleted := insertAndDelete(o, 5, 2000)
			recreatePublication(o)
			o.Insert("later", 3)

			for range forwarders {
				o.Start("--rate", "4000")
			}

			o.WaitConfirmed()
			o.ExpectStored(slices.Concat(deleted, o.Rows())...)
		})
	}
}

func TestRecoverRefusesWhileTheSlotCanDeliver(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))

	// The last readable event becomes a dead letter, after PostgreSQL has released the slot.
	deleted := insertAndDelete(o, 2, 10)
	poison := o.InsertEvent("a", "{}", "not a subject")
	recreatePublication(o)
	later := o.InsertEvent("b", "{}")

	e2e.ExpectError(t, o.Run("recover", "--dry-run"), e2e.ExitOperator, "can still deliver 21 events", "outbox-cdc start")
	e2e.ExpectError(t, o.Run("recover"), e2e.ExitOperator, "can still deliver 21 events", "outbox-cdc start")

	undo := o.RejectDeadLetters()
	failed := o.Start("--recover=false")
	failed.WaitLine(`obstacle.*"state":"failed"`, 2*testenv.Timeout)
	e2e.ExpectError(t, o.Run("recover"), e2e.ExitOperator, "can still deliver 1 event,", "outbox-cdc start")
	failed.Stop()
	undo()

	f := o.Start("--recover=false")
	f.WaitLine(`"hint":"outbox-cdc recover`, 2*testenv.Timeout)
	f.Kill()

	o.Run("recover").WaitExit(e2e.ExitOK, 2*testenv.Timeout)
	o.StartStreaming("--recover=false")
	o.WaitConfirmed()
	o.ExpectStored(append(deleted, later)...)
	o.ExpectDeadLetters(poison)
}

func TestQueuedEventsDoNotBlockTheReadableOnes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Insert("queued", 3)
	o.Run("slot", "drop", "--yes").WaitExit(e2e.ExitOK, testenv.Timeout)
	o.Run("recover").WaitExit(e2e.ExitOK, testenv.Timeout)

	o.Insert("readable", 3)
	recreatePublication(o)

	// The leader schedules the queued events after PostgreSQL has released the slot.
	o.Start().WaitLog("queued the undelivered rows")
	o.WaitConfirmed()
	o.ExpectAll()
}

func TestOnlyRecoverReplacesAnUndecodableSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.InEncoding("WIN1252"))

	deleted := insertAndDelete(o, 1, 10)
	o.InsertUnconvertible()
	o.Insert("later", 3)

	e2e.ExpectError(t, o.Run("recover"), e2e.ExitOperator, "can still deliver 10 events", "outbox-cdc start")

	f := o.Start()
	expectUndecodable(o, f)
	o.ExpectStored(deleted...)

	o.Run("recover").WaitExit(e2e.ExitOK, 2*testenv.Timeout)
	o.WaitConfirmed()
	o.ExpectStored(slices.Concat(deleted, o.Rows())...)
}

// The leader receives the bytes of such a database as they are, and so must every command.
func TestInvalidUTF8DoesNotMakeASlotUndecodable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.InEncoding("SQL_ASCII"))
	o.InsertUnconvertible()

	o.Run("check").WaitExit(e2e.ExitOK, testenv.Timeout)
	o.Run("recover").WaitExit(e2e.ExitOK, testenv.Timeout)
}

// From PostgreSQL 16, the standby server invalidates the slot. Earlier versions fail to decode it.
func TestRecoverReplacesAStaleSlotAfterFailback(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	settings := map[string]string{"wal_keep_size": "128MB", "wal_retrieve_retry_interval": "100ms"}
	first := testenv.CopyPostgres(t, settings)
	second := testenv.CopyPostgres(t, settings)

	o := e2e.NewOutboxOn(t, first, testenv.SharedNATS(t))
	o.DeliverAndStop("a", 3)

	follow := func(standby, primary *testenv.Cluster) {
		e2e.StartInRecovery(t, standby, "primary_conninfo = '"+primary.URL("postgres")+"'\n")
	}
	switchOver := func(from, to *testenv.Cluster) {
		testenv.Eventually(t, testenv.Timeout, func() error {
			if states := o.Query("SELECT state FROM pg_stat_replication"); !slices.Contains(states, "streaming") {
				return fmt.Errorf("the WAL senders are in the states %q", states)
			}

			return nil
		})

		e2e.StopServer(t, from, devstack.StopFast)
		testenv.Exec(t, to.URL("postgres"), "SELECT pg_promote()")

		o.DatabaseURL = testenv.WithAddress(t, o.DatabaseURL, testenv.AddressOf(t, to.URL("postgres")))
		o.BypassProxies()
	}

	e2e.BaseBackup(t, first, second)
	follow(second, first)
	switchOver(first, second)
	follow(first, second)

	// The vacuum removes the catalog rows that the slot of the first server needs.
	o.DeliverAndStop("b", 3)
	o.Exec("SELECT pg_drop_replication_slot('"+o.Slot+"')",
		"CREATE TABLE import AS SELECT 1", "DROP TABLE import", "VACUUM pg_class")

	switchOver(second, first)
	o.Insert("c", 3)

	failed := o.Start("--recover=false")
	failed.WaitLine(`"hint":"outbox-cdc recover`, 2*testenv.Timeout)

	// If the server has invalidated the slot, that forwarder has never led, and check does not know of its flag.
	e2e.ExpectError(t, o.Run("check"), e2e.ExitOperator, "slot", "outbox-cdc (recover|start)")

	// If this process is still retrying, it competes with the next one for the new slot.
	failed.Kill()

	o.Run("recover").WaitExit(e2e.ExitOK, 2*testenv.Timeout)
	o.StartStreaming("--recover=false")
	o.WaitConfirmed()
	o.ExpectAll()
}

// PostgreSQL stores these payloads, but their text would exceed 1 GB.
func TestHugeUnprintableRowBecomesADeadLetter(t *testing.T) {
	testenv.Slow(t)

	for payloadType, payload := range map[string]string{
		"bytea": "convert_to(repeat(repeat('a', 1000), 540000), 'UTF8')",
		"jsonb": "(SELECT jsonb_agg(1e131071) FROM generate_series(1, 8300))",
	} {
		t.Run(payloadType, func(t *testing.T) {
			o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.LooseTable(payloadType))
			o.Exec("INSERT INTO outbox (event_id, payload) VALUES ('before', NULL), ('huge', " + payload + "), ('after', NULL)")

			f := o.Start()
			f.WaitLine(`"hint":"outbox-cdc recover.*"code":"slot-undecodable"`, 4*testenv.Timeout)
			o.WaitVerdict("slot-undecodable", e2e.ExitOperator)

			o.Run("recover").WaitExit(e2e.ExitOK, 4*testenv.Timeout)
			o.WaitConfirmed()
			o.ExpectDeadLetters("huge")
			o.ExpectValue("row-too-large", "SELECT reason_code FROM "+e2e.DeadLetterTable)
			o.WaitMessageCount(2)
		})
	}
}
