package e2e

import (
	"fmt"
	"regexp"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// replaceFunctionSQL replaces a function in the catalog of one database. It takes its name, its parameters, its
// result type, and a PL/pgSQL statement that may call the original with the prefix real_.
const replaceFunctionSQL = `
	SET allow_system_table_mods = on;
	UPDATE pg_proc SET proname = 'real_%[1]s' WHERE proname = '%[1]s';
	CREATE FUNCTION pg_catalog.%[1]s(%[2]s) RETURNS %[3]s LANGUAGE plpgsql AS $$ BEGIN %[4]s; END $$`

func (o *outbox) replaceFunction(name, parameters, result, statement string) {
	o.tb.Helper()

	o.exec(fmt.Sprintf(replaceFunctionSQL, name, parameters, result, statement))
}

// likeAurora makes a database behave as some Amazon Aurora clusters are reported to. The offset is that of one
// report (powersync-ja/powersync-service#135). No report covers the insert position, which is suspected to differ too.
func likeAurora(o *outbox) {
	const (
		offset = ` + ('B0234/0'::pg_lsn - '0/0')`
		refuse = `RAISE feature_not_supported`
	)

	// The fixtures of the tests rely on the LSN of their own messages.
	o.replaceFunction("pg_logical_emit_message", "boolean, text, text", "pg_lsn", `
		IF $2 = 'test' THEN RETURN real_pg_logical_emit_message($1, $2, $3); END IF;
		RETURN real_pg_logical_emit_message($1, $2, $3)`+offset)
	o.replaceFunction("pg_current_wal_insert_lsn", "", "pg_lsn", "RETURN real_pg_current_wal_insert_lsn()"+offset)
	o.replaceFunction("pg_last_wal_replay_lsn", "", "pg_lsn", refuse)
	o.replaceFunction("pg_walfile_name", "pg_lsn", "text", refuse)
}

func TestSimulatedAuroraDeliversAndRepairs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newUninstalledOutbox(t, testenv.CopyPostgres(t, nil))
	likeAurora(o)

	o.succeed("migrate", "up")
	o.insert("backfilled", 3)
	o.succeed("setup", "--backfill", "all")
	o.startStreaming()
	o.insert("new", 3)
	o.deliverAll()
	o.expectAll()

	o.dropSlot()
	o.insert("missed", 3)
	o.deliverAll()
	o.expectAll()

	o.expectDeadLetters(o.insertEvent("retried", "1", "not valid"))
	o.exec("UPDATE outbox SET topic = NULL")
	o.succeed("dead-letter", "retry", "--all")
	expectIDs(t, o.publishedIDs(), o.rows())

	o.succeed("replay", "--aggregate", "order/new", "--yes")
	o.deliverAll()
	expectIDs(t, o.republished("replay"), o.rows()[3:6])

	for _, command := range []string{"verify", "recover", "check", "status"} {
		o.succeed(command)
	}
}

// With serial IDs, setup records where the WAL ends, to tell the new events from those of an earlier outbox.
func TestSimulatedAuroraAdoptsATableWithRows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newUninstalledOutbox(t, testenv.CopyPostgres(t, nil))
	likeAurora(o)

	o.exec(createSerialTableSQL)
	o.insert("old", 3)
	o.succeed("setup", "--backfill", "none")

	o.startStreaming()
	o.insert("new", 2)
	o.expectSerialIDs(4, 5)
}

func TestSimulatedAuroraRecoversFromARestore(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, nil)
	o := newOutboxOn(t, server, testenv.SharedNATS(t), likeAurora, withTable(createSerialTableSQL))
	o.deliverAndStop("kept", 3)

	restore := snapshotDisk(o, server, devstack.StopImmediate)
	o.advanceWALSegments(1)
	o.deliverAndStop("destroyed", 3)

	restore()
	o.insert("new", 2)
	o.start().expectFailed("older copy", "outbox-cdc recover")
	o.expectRecover(recovered{Queued: 2})

	o.startStreaming()
	o.waitMessageCount(8)
	o.accept("orphaned")
	o.waitVerdict("delivering", exitOK)
}

func TestSimulatedAuroraNamesTheParameterToSet(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))

	// A cluster that is restored with the default parameter group has an outbox, but no logical replication.
	server := testenv.CopyPostgres(t, map[string]string{"wal_level": "replica"})
	restoredURL := server.NewDatabase(t)
	command(t, "bash", "-c", `"$0" "$1" | psql -X "$2"`, server.Command(t.Context(), "pg_dump").Path, o.databaseURL, restoredURL)

	o.databaseURL = restoredURL
	o.bypassProxies()
	o.exec("CREATE ROLE rds_replication")

	for _, name := range []string{"pg_current_wal_lsn", "pg_current_wal_flush_lsn", "pg_current_wal_insert_lsn"} {
		o.replaceFunction(name, "", "pg_lsn", "RAISE object_not_in_prerequisite_state USING MESSAGE = 'refused'")
	}

	for _, command := range []string{"setup", "check", "status", "wait", "verify", "recover"} {
		program := o.run(command)
		program.WaitExit(exitOperator, testenv.Timeout)
		expectContains(t, program.Stdout()+program.Stderr(), "wal_level is replica", "rds.logical_replication")
		expectNoOutput(t, program, regexp.MustCompile("refused"))
	}

	o.start().expectFailed("wal_level is replica", "rds.logical_replication")
}
