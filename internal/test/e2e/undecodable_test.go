package e2e

import (
	"fmt"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// recreatePublication leaves a change in the WAL at which the publication does not exist.
func (o *outbox) recreatePublication() {
	o.tb.Helper()

	o.exec("DROP PUBLICATION "+o.slot,
		"CREATE TABLE schema_migrations AS SELECT 1",
		fmt.Sprintf("CREATE PUBLICATION %s FOR TABLE outbox WITH (publish = 'insert')", o.slot))
}

// insertAndDelete commits events that only the slot has afterwards, and returns their IDs.
func (o *outbox) insertAndDelete(transactions, eventsEach int) []string {
	o.tb.Helper()

	for n := range transactions {
		o.insertTx(fmt.Sprint("deleted", n), eventsEach)
	}

	ids := o.rows()
	o.exec("DELETE FROM outbox")

	return ids
}

// inEncoding moves the outbox to a new database with an encoding.
func inEncoding(encoding string) func(*outbox) {
	return func(o *outbox) {
		o.databaseURL = testenv.Postgres(o.tb).NewDatabase(o.tb, "ENCODING '"+encoding+"' LOCALE 'C' TEMPLATE template0")
	}
}

// insertUnconvertible commits an event with a byte that has no equivalent in UTF-8. It is in a column that is
// not mapped, so the row can be read from the table.
func (o *outbox) insertUnconvertible() {
	o.tb.Helper()

	o.exec("ALTER TABLE outbox ADD COLUMN note text", `
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, note)
		VALUES ('order', 'a', 'placed', '{}', convert_from('\x81', current_setting('server_encoding')))`)
}

// expectUndecodable waits until a forwarder has failed to decode the slot. Every hint must lead to recover.
func (o *outbox) expectUndecodable(f *forwarder) {
	o.tb.Helper()

	f.WaitLine(`"hint":"outbox-cdc recover.*"code":"slot-undecodable","state":"failed"`, 4*testenv.Timeout)
	o.waitVerdict("slot-undecodable", exitOperator)

	for _, command := range []string{"status", "check"} {
		expectError(o.tb, o.run(command), exitOperator, "cannot decode the slot", "outbox-cdc recover")
	}
}

// Two forwarders take the broken slot from each other, and each turn decodes the whole backlog. Alongside other tests,
// that can take minutes, so this test is not parallel.
func TestReplacementWaitsForTheReadableEvents(t *testing.T) {
	testenv.Slow(t)

	for name, forwarders := range map[string]int{"alone": 1, "with a standby": 2} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			o.updateStream(shortWindow)

			deleted := o.insertAndDelete(5, 2000)
			o.recreatePublication()
			o.insert("later", 3)

			for range forwarders {
				o.start("--rate", "4000")
			}

			o.waitConfirmed()
			o.expectStored(slices.Concat(deleted, o.rows())...)
		})
	}
}

func TestRecoverRefusesWhileTheSlotCanDeliver(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))

	// The last readable event becomes a dead letter, after PostgreSQL has released the slot.
	deleted := o.insertAndDelete(2, 10)
	poison := o.insertEvent("a", "{}", "not a subject")
	o.recreatePublication()
	later := o.insertEvent("b", "{}")

	expectError(t, o.run("recover", "--dry-run"), exitOperator, "can still deliver 21 events", "outbox-cdc start")
	expectError(t, o.run("recover"), exitOperator, "can still deliver 21 events", "outbox-cdc start")

	undo := o.rejectDeadLetters()
	failed := o.start("--recover=false")
	failed.WaitLine(`obstacle.*"state":"failed"`, 2*testenv.Timeout)
	expectError(t, o.run("recover"), exitOperator, "can still deliver 1 event,", "outbox-cdc start")
	failed.stop()
	undo()

	f := o.start("--recover=false")
	f.WaitLine(`"hint":"outbox-cdc recover`, 2*testenv.Timeout)
	f.Kill()

	o.run("recover").WaitExit(exitOK, 2*testenv.Timeout)
	o.startStreaming("--recover=false")
	o.waitConfirmed()
	o.expectStored(append(deleted, later)...)
	o.expectDeadLetters(poison)
}

func TestQueuedEventsDoNotBlockTheReadableOnes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.insert("queued", 3)
	o.run("slot", "drop", "--yes").WaitExit(exitOK, testenv.Timeout)
	o.run("recover").WaitExit(exitOK, testenv.Timeout)

	o.insert("readable", 3)
	o.recreatePublication()

	// The leader schedules the queued events after PostgreSQL has released the slot.
	o.start().waitLog("queued the undelivered rows")
	o.waitConfirmed()
	o.expectAll()
}

func TestOnlyRecoverReplacesAnUndecodableSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), inEncoding("WIN1252"))

	deleted := o.insertAndDelete(1, 10)
	o.insertUnconvertible()
	o.insert("later", 3)

	expectError(t, o.run("recover"), exitOperator, "can still deliver 10 events", "outbox-cdc start")

	f := o.start()
	o.expectUndecodable(f)
	o.expectStored(deleted...)

	o.run("recover").WaitExit(exitOK, 2*testenv.Timeout)
	o.waitConfirmed()
	o.expectStored(slices.Concat(deleted, o.rows())...)
}

// The leader receives the bytes of such a database as they are, and so must every command.
func TestInvalidUTF8DoesNotMakeASlotUndecodable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), inEncoding("SQL_ASCII"))
	o.insertUnconvertible()

	o.run("check").WaitExit(exitOK, testenv.Timeout)
	o.run("recover").WaitExit(exitOK, testenv.Timeout)
}

// From PostgreSQL 16, the standby server invalidates the slot. Earlier versions fail to decode it.
func TestRecoverReplacesAStaleSlotAfterFailback(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	settings := map[string]string{"wal_keep_size": "128MB", "wal_retrieve_retry_interval": "100ms"}
	first := testenv.CopyPostgres(t, settings)
	second := testenv.CopyPostgres(t, settings)

	o := newOutboxOn(t, first, testenv.SharedNATS(t))
	o.deliverAndStop("a", 3)

	follow := func(standby, primary *testenv.Cluster) {
		startInRecovery(t, standby, "primary_conninfo = '"+primary.URL("postgres")+"'\n")
	}
	switchOver := func(from, to *testenv.Cluster) {
		testenv.Eventually(t, testenv.Timeout, func() error {
			if states := o.query("SELECT state FROM pg_stat_replication"); !slices.Contains(states, "streaming") {
				return fmt.Errorf("the WAL senders are in the states %q", states)
			}

			return nil
		})

		stopServer(t, from, devstack.StopFast)
		testenv.Exec(t, to.URL("postgres"), "SELECT pg_promote()")

		o.databaseURL = testenv.WithAddress(t, o.databaseURL, testenv.AddressOf(t, to.URL("postgres")))
		o.bypassProxies()
	}

	baseBackup(t, first, second)
	follow(second, first)
	switchOver(first, second)
	follow(first, second)

	// The vacuum removes the catalog rows that the slot of the first server needs.
	o.deliverAndStop("b", 3)
	o.exec("SELECT pg_drop_replication_slot('"+o.slot+"')",
		"CREATE TABLE import AS SELECT 1", "DROP TABLE import", "VACUUM pg_class")

	switchOver(second, first)
	o.insert("c", 3)

	failed := o.start("--recover=false")
	failed.WaitLine(`"hint":"outbox-cdc recover`, 2*testenv.Timeout)

	// If the server has invalidated the slot, that forwarder has never led, and check does not know of its flag.
	expectError(t, o.run("check"), exitOperator, "slot", "outbox-cdc (recover|start)")

	// If this process is still retrying, it competes with the next one for the new slot.
	failed.Kill()

	o.run("recover").WaitExit(exitOK, 2*testenv.Timeout)
	o.startStreaming("--recover=false")
	o.waitConfirmed()
	o.expectAll()
}

// PostgreSQL stores these payloads, but their text would exceed 1 GB.
func TestHugeUnprintableRowBecomesADeadLetter(t *testing.T) {
	testenv.Slow(t)

	for payloadType, payload := range map[string]string{
		"bytea": "convert_to(repeat(repeat('a', 1000), 540000), 'UTF8')",
		"jsonb": "(SELECT jsonb_agg(1e131071) FROM generate_series(1, 8300))",
	} {
		t.Run(payloadType, func(t *testing.T) {
			o := newOutbox(t, testenv.SharedNATS(t), looseTable(payloadType))
			o.exec("INSERT INTO outbox (event_id, payload) VALUES ('before', NULL), ('huge', " + payload + "), ('after', NULL)")

			f := o.start()
			f.WaitLine(`"hint":"outbox-cdc recover.*"code":"slot-undecodable"`, 4*testenv.Timeout)
			o.waitVerdict("slot-undecodable", exitOperator)

			o.run("recover").WaitExit(exitOK, 4*testenv.Timeout)
			o.waitConfirmed()
			o.expectDeadLetters("huge")
			o.expectValue("row-too-large", "SELECT reason_code FROM "+deadLetterTable)
			o.waitMessageCount(2)
		})
	}
}
