package delivery

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestEventsArriveAfterRestartIdentity(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	o.StartStreaming()
	o.Insert("before", 3)
	o.ExpectSerialIDs(1, 2, 3)

	o.Exec("TRUNCATE outbox RESTART IDENTITY")
	o.Insert("after", 4)
	o.ExpectSerialIDs(1, 2, 3, 1, 2, 3, 4)
}

func TestEventsOfARecreatedDatabaseArrive(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	f := o.StartStreaming()
	o.Insert("before", 5)
	o.ExpectSerialIDs(1, 2, 3, 4, 5)
	f.Stop()

	o.DropSlot()
	database := testenv.DatabaseName(t, o.DatabaseURL)
	testenv.Exec(t, testenv.Postgres(t).URL("postgres"), "DROP DATABASE "+database+" WITH (FORCE)", "CREATE DATABASE "+database)

	o.Exec(e2e.CreateSerialTableSQL)
	o.Run("setup").WaitExit(e2e.ExitOK, testenv.Timeout)
	o.StartStreaming()
	o.Insert("after", 7)
	o.ExpectSerialIDs(1, 2, 3, 4, 5, 1, 2, 3, 4, 5, 6, 7)
}

func TestForwardingRequiresAUniqueEventID(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const createIndex = "CREATE UNIQUE INDEX CONCURRENTLY ON public.outbox (event_id)"

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Exec("ALTER TABLE outbox DROP CONSTRAINT outbox_event_id_key")
	o.Insert("a", 3)

	e2e.ExpectError(t, o.Run("check"), e2e.ExitOperator, "no unique index", "CREATE UNIQUE INDEX")
	o.Start().ExpectFailed("no unique index", "CREATE UNIQUE INDEX")

	o.Exec(createIndex)
	o.StartStreaming()
	o.ExpectAll()
}
