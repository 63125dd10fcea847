package failover

import (
	"fmt"
	"regexp"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// replaceFunctionSQL replaces a function in the catalog of one database. It takes its name, its parameters, its
// result type, and a PL/pgSQL statement that may call the original with the prefix real_.
const replaceFunctionSQL = `
	SET allow_system_table_mods = on;
	UPDATE pg_proc SET proname = 'real_%[1]s' WHERE proname = '%[1]s';
	CREATE FUNCTION pg_catalog.%[1]s(%[2]s) RETURNS %[3]s LANGUAGE plpgsql AS $$ BEGIN %[4]s; END $$`

func replaceFunction(o *e2e.Outbox, name, parameters, result, statement string) {
	o.TB.Helper()

	o.Exec(fmt.Sprintf(replaceFunctionSQL, name, parameters, result, statement))
}

// likeAurora makes a database behave as some Amazon Aurora clusters are reported to. The offset is that of one
// report (powersync-ja/powersync-service#135). No report covers the insert position, which is suspected to differ too.
func likeAurora(o *e2e.Outbox) {
	const (
		offset = ` + ('B0234/0'::pg_lsn - '0/0')`
		refuse = `RAISE feature_not_supported`
	)

	// The fixtures of the tests rely on the LSN of their own messages.
	replaceFunction(o, "pg_logical_emit_message", "boolean, text, text", "pg_lsn", `
		IF $2 = 'test' THEN RETURN real_pg_logical_emit_message($1, $2, $3); END IF;
		RETURN real_pg_logical_emit_message($1, $2, $3)`+offset)
	replaceFunction(o, "pg_current_wal_insert_lsn", "", "pg_lsn", "RETURN real_pg_current_wal_insert_lsn()"+offset)
	replaceFunction(o, "pg_last_wal_replay_lsn", "", "pg_lsn", refuse)
	replaceFunction(o, "pg_walfile_name", "pg_lsn", "text", refuse)
}

func TestSimulatedAuroraDeliversAndRepairs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewUninstalledOutbox(t, testenv.CopyPostgres(t, nil))
	likeAurora(o)

	o.Succeed("migrate", "up")
	o.Insert("backfilled", 3)
	o.Succeed("setup", "--backfill", "all")
	o.StartStreaming()
	o.Insert("new", 3)
	o.DeliverAll()
	o.ExpectAll()

	o.DropSlot()
	o.Insert("missed", 3)
	o.DeliverAll()
	o.ExpectAll()

	o.ExpectDeadLetters(o.InsertEvent("retried", "1", "not valid"))
	o.Exec("UPDATE outbox SET topic = NULL")
	o.Succeed("dead-letter", "retry", "--all")
	e2e.ExpectIDs(t, o.PublishedIDs(), o.Rows())

	o.Succeed("replay", "--aggregate", "order/new", "--yes")
	o.DeliverAll()
	e2e.ExpectIDs(t, o.Republished("replay"), o.Rows()[3:6])

	for _, command := range []string{"verify", "recover", "check", "status"} {
		o.Succeed(command)
	}
}

// With serial IDs, setup records where the WAL ends, to tell the new events from those of an earlier outbox.
func TestSimulatedAuroraAdoptsATableWithRows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewUninstalledOutbox(t, testenv.CopyPostgres(t, nil))
	likeAurora(o)

	o.Exec(e2e.CreateSerialTableSQL)
	o.Insert("old", 3)
	o.Succeed("setup", "--backfill", "none")

	o.StartStreaming()
	o.Insert("new", 2)
	o.ExpectSerialIDs(4, 5)
}

func TestSimulatedAuroraRecoversFromARestore(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t), likeAurora, e2e.WithTable(e2e.CreateSerialTableSQL))
	o.DeliverAndStop("kept", 3)

	restore := snapshotDisk(o, server, devstack.StopImmediate)
	o.AdvanceWALSegments(1)
	o.DeliverAndStop("destroyed", 3)

	restore()
	o.Insert("new", 2)
	o.Start().ExpectFailed("older copy", "outbox-cdc recover")
	o.ExpectRecover(e2e.Recovered{Queued: 2})

	o.StartStreaming()
	o.WaitMessageCount(8)
	o.Accept("orphaned")
	o.WaitVerdict("delivering", e2e.ExitOK)
}

func TestSimulatedAuroraNamesTheParameterToSet(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))

	// A cluster that is restored with the default parameter group has an outbox, but no logical replication.
	server := testenv.CopyPostgres(t, map[string]string{"wal_level": "replica"})
	restoredURL := server.NewDatabase(t)
	e2e.Command(t, "bash", "-c", `"$0" "$1" | psql -X "$2"`, server.Command(t.Context(), "pg_dump").Path, o.DatabaseURL, restoredURL)

	o.DatabaseURL = restoredURL
	o.BypassProxies()
	o.Exec("CREATE ROLE rds_replication")

	for _, name := range []string{"pg_current_wal_lsn", "pg_current_wal_flush_lsn", "pg_current_wal_insert_lsn"} {
		replaceFunction(o, name, "", "pg_lsn", "RAISE object_not_in_prerequisite_state USING MESSAGE = 'refused'")
	}

	for _, command := range []string{"setup", "check", "status", "wait", "verify", "recover"} {
		program := o.Run(command)
		program.WaitExit(e2e.ExitOperator, testenv.Timeout)
		e2e.ExpectContains(t, program.Stdout()+program.Stderr(), "wal_level is replica", "rds.logical_replication")
		e2e.ExpectNoOutput(t, program, regexp.MustCompile("refused"))
	}

	o.Start().ExpectFailed("wal_level is replica", "rds.logical_replication")
}
