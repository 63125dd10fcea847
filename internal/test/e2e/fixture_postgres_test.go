package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file runs SQL in the outbox's database, and stops, reconfigures and backs up PostgreSQL servers.

// newBinDirEnv selects the binaries to upgrade to. By default, an upgrade keeps the same version.
const newBinDirEnv = "OUTBOX_CDC_TEST_PG_NEW_BINDIR"

// exec runs statements.
func (o *outbox) exec(statements ...string) {
	o.tb.Helper()

	testenv.Exec(o.tb, o.databaseURL, statements...)
}

// query returns the first column of a query.
func (o *outbox) query(sql string, args ...any) []string {
	o.tb.Helper()
	return testenv.Query(o.tb, o.databaseURL, sql, args...)
}

// value returns the only value of a query.
func (o *outbox) value(sql string, args ...any) string {
	o.tb.Helper()

	values := o.query(sql, args...)
	if len(values) != 1 {
		o.tb.Fatalf("%s: %d rows, want 1", sql, len(values))
	}

	return values[0]
}

// expectValue waits until a query returns want.
func (o *outbox) expectValue(want, sql string) {
	o.tb.Helper()

	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		if got := o.value(sql); got != want {
			return fmt.Errorf("%s: %s, want %s", sql, got, want)
		}
		return nil
	})
}

// connect opens a session that is closed after the test.
func (o *outbox) connect() *pgx.Conn {
	o.tb.Helper()
	return testenv.Connect(o.tb, o.databaseURL)
}

// begin runs a statement in a transaction that stays open.
func (o *outbox) begin(sql string) pgx.Tx {
	o.tb.Helper()

	tx, err := o.connect().Begin(o.tb.Context())
	if err != nil {
		o.tb.Fatal(err)
	}
	if _, err := tx.Exec(o.tb.Context(), sql); err != nil {
		o.tb.Fatal(err)
	}
	return tx
}

// execInSession runs a statement on a connection whose transaction or settings matter to the test.
func execInSession(tb testing.TB, conn *pgx.Conn, sql string, args ...any) {
	tb.Helper()

	if _, err := conn.Exec(testenv.Context(tb, testenv.Timeout), sql, args...); err != nil {
		tb.Fatalf("%s: %v", sql, err)
	}
}

// setDatabase changes a setting for new sessions of this outbox's database.
func (o *outbox) setDatabase(name, value string) {
	o.tb.Helper()

	o.exec(fmt.Sprintf("ALTER DATABASE %s SET %s = '%s'", testenv.DatabaseName(o.tb, o.databaseURL), name, value))
}

// grantAllSQL gives a role every privilege on the outbox and on the forwarder's own tables.
func grantAllSQL(role string) string {
	return fmt.Sprintf("GRANT USAGE ON SCHEMA outbox_cdc TO %s; GRANT ALL ON ALL TABLES IN SCHEMA public, outbox_cdc TO %[1]s", role)
}

// ledgerSQL summarizes what a refused session or command must leave as it is.
const ledgerSQL = `
	SELECT concat_ws(' ', (SELECT count(*) FROM outbox_cdc.outbox_receipt), (SELECT count(*) FROM outbox_cdc.outbox_request),
	                 table_oid, publication, confirmed_lsn)
	FROM outbox_cdc.outbox_source`

func stopServer(tb testing.TB, server *testenv.Cluster, mode devstack.StopMode) {
	tb.Helper()

	if err := server.Stop(testenv.Context(tb, testenv.Timeout), mode); err != nil {
		tb.Fatal(err)
	}
}

func startServer(tb testing.TB, server *testenv.Cluster) {
	tb.Helper()

	if err := server.Start(testenv.Context(tb, 2*testenv.Timeout)); err != nil {
		tb.Fatal(err)
	}
}

// requireLogin puts a rule at the top of pg_hba.conf.
func requireLogin(t *testing.T, cluster *testenv.Cluster, rule string) {
	t.Helper()

	hba := filepath.Join(cluster.DataDir(), "pg_hba.conf")
	rules, err := os.ReadFile(hba)
	if err != nil {
		t.Fatal(err)
	}

	write(t, hba, append([]byte(rule+"\n"), rules...))
	cluster.Reload(t)
}

// baseBackup stops the server to and replaces its data directory with a base backup of from.
func baseBackup(tb testing.TB, from, to *testenv.Cluster) {
	tb.Helper()

	stopServer(tb, to, devstack.StopImmediate)
	command(tb, "rm", "-rf", to.DataDir())

	backup := to.Command(testenv.Context(tb, 2*testenv.Timeout), "pg_basebackup",
		"-d", from.URL("postgres"), "-D", to.DataDir(), "--no-sync", "--checkpoint=fast")
	if out, err := backup.CombinedOutput(); err != nil {
		tb.Fatalf("pg_basebackup: %v: %s", err, out)
	}
}

// startInRecovery starts a stopped server as a standby, with these settings.
func startInRecovery(tb testing.TB, server *testenv.Cluster, settings string) {
	tb.Helper()

	config := filepath.Join(server.DataDir(), "postgresql.auto.conf")
	if err := os.WriteFile(config, []byte(settings), 0o600); err != nil {
		tb.Fatal(err)
	}

	// Copying gives the signal file the right owner. Its content is ignored.
	command(tb, "cp", "-a", config, filepath.Join(server.DataDir(), "standby.signal"))
	startServer(tb, server)
}

// dumpInPlace dumps the database, and returns the function that restores it with these arguments of pg_restore.
func dumpInPlace(o *outbox, server *testenv.Cluster, args ...string) (restore func()) {
	dump := filepath.Join(o.tb.TempDir(), "dump")
	command(o.tb, server.Command(o.tb.Context(), "pg_dump").Path, "--format", "custom", "--file", dump, o.databaseURL)

	return func() {
		command(o.tb, server.Command(o.tb.Context(), "pg_restore").Path, append(args, "--dbname", o.databaseURL, dump)...)
	}
}

// command runs an external program, which must succeed.
func command(tb testing.TB, name string, args ...string) {
	tb.Helper()

	if out, err := exec.CommandContext(testenv.Context(tb, testenv.Timeout), name, args...).CombinedOutput(); err != nil {
		tb.Fatalf("%s: %v: %s", name, err, out)
	}
}

func write(tb testing.TB, file string, content []byte) {
	tb.Helper()

	if err := os.WriteFile(file, content, 0o600); err != nil {
		tb.Fatal(err)
	}
}
