package devstack_test

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func TestPostgresKeepsItsDataAcrossRestarts(t *testing.T) {
	testenv.Slow(t)

	opts := devstack.PostgresOptions{
		Dir:      filepath.Join(testenv.ReachableDir(t), "postgres"),
		Settings: map[string]string{"work_mem": "5MB"},
	}

	first := startPostgres(t, opts)
	testenv.Exec(t, first.URL("postgres"), "CREATE TABLE kept ()")
	must(t, first.Close())

	second := startPostgres(t, opts)
	testenv.Exec(t, second.URL("postgres"), "TABLE kept")

	if got := testenv.Query(t, second.URL("postgres"), "SHOW work_mem"); got[0] != "5MB" {
		t.Errorf("work_mem is %s, want 5MB", got)
	}
}

func TestPostgresRequiresAPrivatePassword(t *testing.T) {
	testenv.Slow(t)

	server := startPostgres(t, devstack.PostgresOptions{})

	guessed := testenv.WithUser(t, server.URL("postgres"), "postgres", "postgres")
	_, err := testenv.TryQuery(t.Context(), guessed, "SELECT 1")

	var rejection *pgconn.PgError
	if !errors.As(err, &rejection) || rejection.Code != pgerrcode.InvalidPassword {
		t.Errorf("login with a guessed password returned %v", err)
	}

	file, err := os.Stat(filepath.Join(server.DataDir(), "..", "password"))
	must(t, err)

	if file.Mode().Perm() != 0o600 {
		t.Errorf("the password file has mode %s", file.Mode())
	}
}

func TestPostgresRejectsPlantedSymlinks(t *testing.T) {
	for link, target := range map[string]string{"postgres": ".", "postgres/postgres.log": "victim"} {
		t.Run(link, func(t *testing.T) {
			data := testenv.ReachableDir(t)
			outside := testenv.ReachableDir(t)

			must(t, os.MkdirAll(filepath.Join(data, filepath.Dir(link)), 0o755))
			must(t, os.Symlink(filepath.Join(outside, target), filepath.Join(data, link)))

			server, err := devstack.StartPostgres(t.Context(), devstack.PostgresOptions{
				BinDir: os.Getenv(testenv.BinDirEnv),
				Dir:    filepath.Join(data, "postgres"),
			})
			if err == nil {
				defer server.Close()
				t.Error("the server started")
			}

			expectEmpty(t, outside)
		})
	}
}

func TestNATSKeepsItsStreamsAcrossRestarts(t *testing.T) {
	dir := t.TempDir()

	first := startNATS(t, dir)
	_, err := testenv.JetStream(t, first.URL()).CreateStream(t.Context(), jetstream.StreamConfig{Name: "KEPT"})
	must(t, err)
	must(t, first.Close())

	second := startNATS(t, dir)
	_, err = testenv.JetStream(t, second.URL()).Stream(t.Context(), "KEPT")
	must(t, err)
}

func TestCloseRemovesTemporaryDirectories(t *testing.T) {
	temp := testenv.ReachableDir(t)
	t.Setenv("TMPDIR", temp)

	must(t, startNATS(t, "").Close())
	must(t, startPostgres(t, devstack.PostgresOptions{}).Close())

	expectEmpty(t, temp)
}

func startPostgres(t *testing.T, opts devstack.PostgresOptions) *devstack.Postgres {
	t.Helper()

	opts.BinDir = os.Getenv(testenv.BinDirEnv)
	server, err := devstack.StartPostgres(t.Context(), opts)
	must(t, err)
	t.Cleanup(func() { must(t, server.Close()) })

	return server
}

func startNATS(t *testing.T, dir string) *devstack.NATS {
	t.Helper()

	server, err := devstack.StartNATS(t.Context(), dir)
	must(t, err)
	t.Cleanup(func() { must(t, server.Close()) })

	return server
}

func expectEmpty(t *testing.T, dir string) {
	t.Helper()

	entries, err := os.ReadDir(dir)
	must(t, err)

	if len(entries) > 0 {
		t.Errorf("%s contains %v", dir, entries)
	}
}

func must(t *testing.T, err error) {
	t.Helper()

	if err != nil {
		t.Fatal(err)
	}
}
