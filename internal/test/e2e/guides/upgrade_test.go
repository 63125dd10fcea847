//go:build ha

package guides

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// runTool runs a program of a server's installation.
func runTool(tb testing.TB, server *testenv.Cluster, name string, args ...string) {
	tb.Helper()

	if out, err := server.Command(testenv.Context(tb, 4*testenv.Timeout), name, args...).CombinedOutput(); err != nil {
		tb.Fatalf("%s: %v: %s", name, err, out)
	}
}

// pgUpgrade upgrades the cluster of a stopped server into another stopped server.
func pgUpgrade(tb testing.TB, from, to *testenv.Cluster) {
	tb.Helper()

	// Both clusters need the same setting, and initdb enables checksums since PostgreSQL 18.
	if from.Major() < 18 && to.Major() >= 18 {
		runTool(tb, to, "pg_checksums", "--disable", "--no-sync", to.DataDir())
	}

	runTool(tb, to, "pg_upgrade",
		"--username", "postgres",
		"--old-bindir", filepath.Dir(from.Command(tb.Context(), "postgres").Path),
		"--old-datadir", from.DataDir(),
		"--old-options", "-c wal_level=logical -c fsync=off",
		"--new-datadir", to.DataDir(),
		"--new-options", "-c wal_level=logical")
}

func TestUpgradeRunbookWorksWithPgUpgrade(t *testing.T) {
	t.Parallel()

	o := e2e.NewProductionOutbox(t)
	oldServer := o.Postgres
	o.UpdateStream(e2e.ShortWindow)
	f := o.StartStreaming()
	o.Insert("before", 100)

	o.Runbook("guides/upgrade", "Upgrade outbox-cdc").Rest()

	upgrade := o.Runbook("guides/upgrade", "Upgrade PostgreSQL with pg_upgrade or a dump")
	upgrade.Next()

	// The server keeps writing WAL after the producers have stopped.
	o.Exec("CREATE TABLE other AS SELECT 1 AS n", "ANALYZE")
	e2e.StopServer(t, oldServer, devstack.StopFast)
	f.Stop()

	newServer := testenv.NewPostgres(t, devstack.PostgresOptions{BinDir: os.Getenv(e2e.NewBinDirEnv)})
	e2e.StopServer(t, newServer, devstack.StopFast)
	pgUpgrade(t, oldServer, newServer)
	e2e.StartServer(t, newServer)

	o.DatabaseURL = newServer.URL(testenv.DatabaseName(t, o.DatabaseURL))
	o.LogInAsForwarder()

	hasSlot := o.Value("SELECT EXISTS (SELECT FROM pg_replication_slots)") == "t"
	if want := oldServer.Major() >= 17; hasSlot != want {
		t.Errorf("the upgraded cluster has a slot: %t, want %t", hasSlot, want)
	}

	o.Insert("upgraded", 3)
	upgrade.Begin().WaitLine("streaming", testenv.Timeout)
	o.Insert("streaming", 3)
	o.DeliverAll()
	o.ExpectAll()

	report := e2e.DocumentOf[e2e.Verification](o.Outbox, e2e.ExitOK, "verify")
	t.Logf("upgraded PostgreSQL %d to %d, verify: %+v", oldServer.Major(), newServer.Major(), report)
}
