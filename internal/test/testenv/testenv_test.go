package testenv_test

import (
	"os"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func TestCleanupDropsSlotsAndDatabases(t *testing.T) {
	cluster := testenv.Postgres(t)
	t.Run("first", func(t *testing.T) {
		testenv.Exec(t, cluster.NewDatabase(t), "SELECT pg_create_logical_replication_slot('left', 'pgoutput')")
	})

	const leftoversSQL = `
		SELECT slot_name::text FROM pg_replication_slots
		UNION
		SELECT datname::text FROM pg_database WHERE datname LIKE 'db\_%'`

	if left := testenv.Query(t, cluster.URL("postgres"), leftoversSQL); len(left) != 0 {
		t.Errorf("not dropped: %v", left)
	}
}

func TestWaitLineResumesAfterThePreviousMatch(t *testing.T) {
	p := testenv.Run(t, "/bin/sh", "-c", "echo state a; echo state b >&2; sleep 0.01; echo state a; exit 3")
	p.WaitLine("^state a$", testenv.Timeout)
	p.WaitLine("^state a$", testenv.Timeout)
	p.WaitExit(3, testenv.Timeout)

	if p.Stdout() != "state a\nstate a\n" || p.Stderr() != "state b\n" || len(p.Lines()) != 3 {
		t.Errorf("output %q and %q", p.Stdout(), p.Stderr())
	}
}
