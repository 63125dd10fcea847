package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestEventsArriveAfterRestartIdentity(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), withTable(createSerialTableSQL))
	o.startStreaming()
	o.insert("before", 3)
	o.expectSerialIDs(1, 2, 3)

	o.exec("TRUNCATE outbox RESTART IDENTITY")
	o.insert("after", 4)
	o.expectSerialIDs(1, 2, 3, 1, 2, 3, 4)
}

func TestEventsOfARecreatedDatabaseArrive(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), withTable(createSerialTableSQL))
	f := o.startStreaming()
	o.insert("before", 5)
	o.expectSerialIDs(1, 2, 3, 4, 5)
	f.stop()

	o.dropSlot()
	database := testenv.DatabaseName(t, o.databaseURL)
	testenv.Exec(t, testenv.Postgres(t).URL("postgres"), "DROP DATABASE "+database+" WITH (FORCE)", "CREATE DATABASE "+database)

	o.exec(createSerialTableSQL)
	o.run("setup").WaitExit(exitOK, testenv.Timeout)
	o.startStreaming()
	o.insert("after", 7)
	o.expectSerialIDs(1, 2, 3, 4, 5, 1, 2, 3, 4, 5, 6, 7)
}

func TestForwardingRequiresAUniqueEventID(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const createIndex = "CREATE UNIQUE INDEX CONCURRENTLY ON public.outbox (event_id)"

	o := newOutbox(t, testenv.SharedNATS(t))
	o.exec("ALTER TABLE outbox DROP CONSTRAINT outbox_event_id_key")
	o.insert("a", 3)

	expectError(t, o.run("check"), exitOperator, "no unique index", "CREATE UNIQUE INDEX")
	o.start().expectFailed("no unique index", "CREATE UNIQUE INDEX")

	o.exec(createIndex)
	o.startStreaming()
	o.expectAll()
}
