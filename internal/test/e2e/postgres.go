package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file runs SQL in the outbox's database, and stops, reconfigures and backs up PostgreSQL servers.

// NewBinDirEnv selects the binaries to upgrade to. By default, an upgrade keeps the same version.
const NewBinDirEnv = "OUTBOX_CDC_TEST_PG_NEW_BINDIR"

// Exec runs statements.
func (o *Outbox) Exec(statements ...string) {
	o.TB.Helper()

	testenv.Exec(o.TB, o.DatabaseURL, statements...)
}

// Query returns the first column of a query.
func (o *Outbox) Query(sql string, args ...any) []string {
	o.TB.Helper()
	return testenv.Query(o.TB, o.DatabaseURL, sql, args...)
}

// Value returns the only value of a query.
func (o *Outbox) Value(sql string, args ...any) string {
	o.TB.Helper()

	values := o.Query(sql, args...)
	if len(values) != 1 {
		o.TB.Fatalf("%s: %d rows, want 1", sql, len(values))
	}

	return values[0]
}

// ExpectValue waits until a query returns want.
func (o *Outbox) ExpectValue(want, sql string) {
	o.TB.Helper()

	testenv.Eventually(o.TB, testenv.Timeout, func() error {
		if got := o.Value(sql); got != want {
			return fmt.Errorf("%s: %s, want %s", sql, got, want)
		}
		return nil
	})
}

// Connect opens a session that is closed after the test.
func (o *Outbox) Connect() *pgx.Conn {
	o.TB.Helper()
	return testenv.Connect(o.TB, o.DatabaseURL)
}

// Begin runs a statement in a transaction that stays open.
func (o *Outbox) Begin(sql string) pgx.Tx {
	o.TB.Helper()

	tx, err := o.Connect().Begin(o.TB.Context())
	if err != nil {
		o.TB.Fatal(err)
	}
	if _, err := tx.Exec(o.TB.Context(), sql); err != nil {
		o.TB.Fatal(err)
	}
	return tx
}

// ExecInSession runs a statement on a connection whose transaction or settings matter to the test.
func ExecInSession(tb testing.TB, conn *pgx.Conn, sql string, args ...any) {
	tb.Helper()

	if _, err := conn.Exec(testenv.Context(tb, testenv.Timeout), sql, args...); err != nil {
		tb.Fatalf("%s: %v", sql, err)
	}
}

// SetDatabase changes a setting for new sessions of this outbox's database.
func (o *Outbox) SetDatabase(name, value string) {
	o.TB.Helper()

	o.Exec(fmt.Sprintf("ALTER DATABASE %s SET %s = '%s'", testenv.DatabaseName(o.TB, o.DatabaseURL), name, value))
}

// GrantAllSQL gives a role every privilege on the outbox and on the forwarder's own tables.
func GrantAllSQL(role string) string {
	return fmt.Sprintf("GRANT USAGE ON SCHEMA outbox_cdc TO %s; GRANT ALL ON ALL TABLES IN SCHEMA public, outbox_cdc TO %[1]s", role)
}

// LedgerSQL summarizes what a refused session or command must leave as it is.
const LedgerSQL = `
	SELECT concat_ws(' ', (SELECT count(*) FROM outbox_cdc.outbox_receipt), (SELECT count(*) FROM outbox_cdc.outbox_request),
	                 table_oid, publication, confirmed_lsn)
	FROM outbox_cdc.outbox_source`

func StopServer(tb testing.TB, server *testenv.Cluster, mode devstack.StopMode) {
	tb.Helper()

	if err := server.Stop(testenv.Context(tb, testenv.Timeout), mode); err != nil {
		tb.Fatal(err)
	}
}

func StartServer(tb testing.TB, server *testenv.Cluster) {
	tb.Helper()

	if err := server.Start(testenv.Context(tb, 2*testenv.Timeout)); err != nil {
		tb.Fatal(err)
	}
}

// RequireLogin puts a rule at the top of pg_hba.conf.
func RequireLogin(t *testing.T, cluster *testenv.Cluster, rule string) {
	t.Helper()

	hba := filepath.Join(cluster.DataDir(), "pg_hba.conf")
	rules, err := os.ReadFile(hba)
	if err != nil {
		t.Fatal(err)
	}

	Write(t, hba, append([]byte(rule+"\n"), rules...))
	cluster.Reload(t)
}

// BaseBackup stops the server to and replaces its data directory with a base backup of from.
func BaseBackup(tb testing.TB, from, to *testenv.Cluster) {
	tb.Helper()

	StopServer(tb, to, devstack.StopImmediate)
	Command(tb, "rm", "-rf", to.DataDir())

	backup := to.Command(testenv.Context(tb, 2*testenv.Timeout), "pg_basebackup",
		"-d", from.URL("postgres"), "-D", to.DataDir(), "--no-sync", "--checkpoint=fast")
	if out, err := backup.CombinedOutput(); err != nil {
		tb.Fatalf("pg_basebackup: %v: %s", err, out)
	}
}

// StartInRecovery starts a stopped server as a standby, with these settings.
func StartInRecovery(tb testing.TB, server *testenv.Cluster, settings string) {
	tb.Helper()

	config := filepath.Join(server.DataDir(), "postgresql.auto.conf")
	if err := os.WriteFile(config, []byte(settings), 0o600); err != nil {
		tb.Fatal(err)
	}

	// Copying gives the signal file the right owner. Its content is ignored.
	Command(tb, "cp", "-a", config, filepath.Join(server.DataDir(), "standby.signal"))
	StartServer(tb, server)
}

// DumpInPlace dumps the database, and returns the function that restores it with these arguments of pg_restore.
func DumpInPlace(o *Outbox, server *testenv.Cluster, args ...string) (restore func()) {
	dump := filepath.Join(o.TB.TempDir(), "dump")
	Command(o.TB, server.Command(o.TB.Context(), "pg_dump").Path, "--format", "custom", "--file", dump, o.DatabaseURL)

	return func() {
		Command(o.TB, server.Command(o.TB.Context(), "pg_restore").Path, append(args, "--dbname", o.DatabaseURL, dump)...)
	}
}

// Command runs an external program, which must succeed.
func Command(tb testing.TB, name string, args ...string) {
	tb.Helper()

	if out, err := exec.CommandContext(testenv.Context(tb, testenv.Timeout), name, args...).CombinedOutput(); err != nil {
		tb.Fatalf("%s: %v: %s", name, err, out)
	}
}

func Write(tb testing.TB, file string, content []byte) {
	tb.Helper()

	if err := os.WriteFile(file, content, 0o600); err != nil {
		tb.Fatal(err)
	}
}

// InstallCertificate writes a new self-signed certificate and its key to the cluster's data
// directory, and returns the certificate.
func InstallCertificate(t *testing.T, cluster *testenv.Cluster) []byte {
	t.Helper()

	dataDir, err := os.Stat(cluster.DataDir())
	if err != nil {
		t.Fatal(err)
	}

	cert, key := testenv.Certificate(t)
	for name, content := range map[string][]byte{"server.crt": cert, "server.key": key} {
		path := filepath.Join(cluster.DataDir(), name)
		Write(t, path, content)

		// PostgreSQL runs as another user when the tests run as root.
		if owner, ok := dataDir.Sys().(*syscall.Stat_t); ok {
			if err := os.Chown(path, int(owner.Uid), int(owner.Gid)); err != nil {
				t.Fatal(err)
			}
		}
	}

	return cert
}
