//go:build ha

package e2e

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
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

	o := newProductionOutbox(t)
	oldServer := o.postgres
	o.updateStream(shortWindow)
	f := o.startStreaming()
	o.insert("before", 100)

	o.runbook("guides/upgrade", "Upgrade outbox-cdc").rest()

	upgrade := o.runbook("guides/upgrade", "Upgrade PostgreSQL with pg_upgrade or a dump")
	upgrade.next()

	// The server keeps writing WAL after the producers have stopped.
	o.exec("CREATE TABLE other AS SELECT 1 AS n", "ANALYZE")
	stopServer(t, oldServer, devstack.StopFast)
	f.stop()

	newServer := testenv.NewPostgres(t, devstack.PostgresOptions{BinDir: os.Getenv(newBinDirEnv)})
	stopServer(t, newServer, devstack.StopFast)
	pgUpgrade(t, oldServer, newServer)
	startServer(t, newServer)

	o.databaseURL = newServer.URL(testenv.DatabaseName(t, o.databaseURL))
	o.logInAsForwarder()

	hasSlot := o.value("SELECT EXISTS (SELECT FROM pg_replication_slots)") == "t"
	if want := oldServer.Major() >= 17; hasSlot != want {
		t.Errorf("the upgraded cluster has a slot: %t, want %t", hasSlot, want)
	}

	o.insert("upgraded", 3)
	upgrade.begin().WaitLine("streaming", testenv.Timeout)
	o.insert("streaming", 3)
	o.deliverAll()
	o.expectAll()

	report := documentOf[verification](o.outbox, exitOK, "verify")
	t.Logf("upgraded PostgreSQL %d to %d, verify: %+v", oldServer.Major(), newServer.Major(), report)
}
