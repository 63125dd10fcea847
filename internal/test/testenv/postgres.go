package testenv

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
)

// BinDirEnv names the environment variable that selects a directory of PostgreSQL binaries. By
// default, the tests use the installed version.
const BinDirEnv = "OUTBOX_CDC_TEST_PG_BINDIR"

// Cluster is a running PostgreSQL server with any number of test databases.
type Cluster struct{ *devstack.Postgres }

// Postgres returns the server shared by the package's tests. Use UniqueName for slot and role
// names. A test that stops or reconfigures the server must use CopyPostgres instead.
func Postgres(tb testing.TB) *Cluster {
	tb.Helper()

	shared.Lock()
	defer shared.Unlock()

	if shared.cluster == nil {
		settings := map[string]string{
			"fsync": "off",

			// Parallel tests exceed the default limits.
			"max_connections":           "300",
			"max_wal_senders":           "60",
			"max_replication_slots":     "60",
			"max_prepared_transactions": "10",
		}

		shared.cluster = startPostgres(tb, devstack.PostgresOptions{Dir: copyNewCluster(tb, sharedDir(tb)), Settings: settings})
		afterAll(shared.cluster.Close)
	}

	return shared.cluster
}

// copyNewCluster fills a directory with a copy of a new cluster, which takes a tenth of the time of initdb.
func copyNewCluster(tb testing.TB, dir string) string {
	tb.Helper()

	original := cached(tb, "cluster", func(path string) error {
		server := startPostgres(tb, devstack.PostgresOptions{Dir: filepath.Join(ReachableDir(tb), "cluster")})

		return cmp.Or(server.Close(), run(exec.Command("cp", "-Rp", filepath.Dir(server.DataDir()), path)))
	})

	if err := run(exec.Command("cp", "-Rp", original+"/.", dir)); err != nil {
		tb.Fatal(err)
	}

	return dir
}

// NewPostgres starts a dedicated server for the test, with a system identifier of its own. It runs initdb, so use
// CopyPostgres unless the test needs two different clusters, other binaries, or a directory of its own.
func NewPostgres(tb testing.TB, opts devstack.PostgresOptions) *Cluster {
	tb.Helper()

	c := startPostgres(tb, opts)

	tb.Cleanup(func() {
		if tb.Failed() {
			tb.Logf("end of the PostgreSQL log:\n%s", c.LogTail())
		}
		if err := c.Close(); err != nil {
			tb.Error(err)
		}
	})

	return c
}

// CopyPostgres starts a dedicated server for the test. The server has the system identifier of the shared one.
func CopyPostgres(tb testing.TB, settings map[string]string) *Cluster {
	tb.Helper()

	all := map[string]string{"fsync": "off"}
	maps.Copy(all, settings)

	return NewPostgres(tb, devstack.PostgresOptions{Dir: copyNewCluster(tb, ReachableDir(tb)), Settings: all})
}

func startPostgres(tb testing.TB, opts devstack.PostgresOptions) *Cluster {
	tb.Helper()

	opts.BinDir = cmp.Or(opts.BinDir, os.Getenv(BinDirEnv))
	opts.TrustAuth = true
	server, err := devstack.StartPostgres(Context(tb, NewServerTimeout), opts)
	if err != nil {
		tb.Fatal(err)
	}

	return &Cluster{server}
}

// NewDatabase creates an empty database with the given CREATE DATABASE options and returns its
// superuser URL. The database and its slots are dropped after the test.
func (c *Cluster) NewDatabase(tb testing.TB, options ...string) string {
	tb.Helper()

	name := UniqueName("db")
	Exec(tb, c.URL("postgres"), "CREATE DATABASE "+name+" "+strings.Join(options, " "))

	tb.Cleanup(func() {
		if c != shared.cluster {
			return // A dedicated server is discarded as a whole.
		}

		ctx, cancel := cleanupContext()
		defer cancel()

		if err := poll(Timeout, func() error { return c.dropDatabase(ctx, name) }); err != nil {
			tb.Errorf("drop database %s: %v", name, err)
		}
	})

	return c.URL(name)
}

// dropDatabase fails while a walsender is still exiting, so the caller must retry.
func (c *Cluster) dropDatabase(ctx context.Context, name string) error {
	const (
		terminateWalsendersSQL = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE database = $1"
		dropSlotsSQL           = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE database = $1"
	)

	for _, sql := range []string{terminateWalsendersSQL, dropSlotsSQL} {
		if _, err := TryQuery(ctx, c.URL("postgres"), sql, name); err != nil {
			return err
		}
	}

	_, err := TryQuery(ctx, c.URL("postgres"), "DROP DATABASE "+name+" WITH (FORCE)")
	return err
}

// Reload reloads the server's configuration, including pg_hba.conf and certificates, and waits
// until new sessions use it.
func (c *Cluster) Reload(tb testing.TB) {
	tb.Helper()

	before := Query(tb, c.URL("postgres"), "SELECT pg_conf_load_time()::text FROM pg_reload_conf()")[0]
	Eventually(tb, Timeout, func() error {
		if now := Query(tb, c.URL("postgres"), "SELECT pg_conf_load_time()::text")[0]; now == before {
			return errors.New("PostgreSQL has not reloaded its configuration")
		}
		return nil
	})
}

var nameCounter atomic.Int64

// UniqueName appends a number to prefix that is unique within the process. It is safe for
// concurrent use.
func UniqueName(prefix string) string { return fmt.Sprintf("%s_%d", prefix, nameCounter.Add(1)) }

// Connect opens a connection that is closed after the test.
func Connect(tb testing.TB, databaseURL string) *pgx.Conn {
	tb.Helper()

	conn, err := pgx.Connect(Context(tb, Timeout), databaseURL)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() {
		ctx, cancel := cleanupContext()
		defer cancel()
		_ = conn.Close(ctx) // The server may already have stopped.
	})

	return conn
}

// Exec runs SQL on a new connection. Each string may contain several statements.
func Exec(tb testing.TB, databaseURL string, statements ...string) {
	tb.Helper()

	ctx := Context(tb, Timeout)
	conn, err := pgx.Connect(ctx, databaseURL)
	if err != nil {
		tb.Fatal(err)
	}
	defer conn.Close(ctx) //nolint:errcheck // Every statement has completed.

	for _, sql := range statements {
		if _, err := conn.Exec(ctx, sql); err != nil {
			// The summary of a test run has only the first line.
			tb.Fatalf("%v, in: %s", err, sql)
		}
	}
}

// Query runs a query on a new connection and returns the first column as text. NULL becomes an
// empty string.
func Query(tb testing.TB, databaseURL, sql string, args ...any) []string {
	tb.Helper()

	values, err := TryQuery(Context(tb, Timeout), databaseURL, sql, args...)
	if err != nil {
		tb.Fatalf("%s: %v", sql, err)
	}

	return values
}

// TryQuery is like Query but returns the error. Any goroutine may call it.
func TryQuery(ctx context.Context, databaseURL, sql string, args ...any) ([]string, error) {
	conn, err := pgx.Connect(ctx, databaseURL)
	if err != nil {
		return nil, err
	}
	defer conn.Close(ctx) //nolint:errcheck // The result has been read.

	args = append([]any{pgx.QueryExecModeExec, pgx.QueryResultFormats{pgx.TextFormatCode}}, args...)
	rows, err := conn.Query(ctx, sql, args...)
	if err != nil {
		return nil, err
	}

	return pgx.CollectRows(rows, func(row pgx.CollectableRow) (string, error) {
		return string(row.RawValues()[0]), nil
	})
}

// WithUser returns the URL with another user and password.
func WithUser(tb testing.TB, databaseURL, name, password string) string {
	tb.Helper()

	u := parseURL(tb, databaseURL)
	u.User = url.UserPassword(name, password)
	return u.String()
}

// WithAddress returns the URL with another host:port.
func WithAddress(tb testing.TB, serverURL, address string) string {
	tb.Helper()

	u := parseURL(tb, serverURL)
	u.Host = address
	return u.String()
}

// AddressOf returns the host:port of a URL.
func AddressOf(tb testing.TB, serverURL string) string {
	tb.Helper()
	return parseURL(tb, serverURL).Host
}

// DatabaseName returns the database of a URL.
func DatabaseName(tb testing.TB, databaseURL string) string {
	tb.Helper()
	return strings.TrimPrefix(parseURL(tb, databaseURL).Path, "/")
}

func parseURL(tb testing.TB, text string) *url.URL {
	tb.Helper()

	u, err := url.Parse(text)
	if err != nil {
		tb.Fatal(err)
	}

	return u
}
