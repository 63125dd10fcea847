package cli_test

import (
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestDrillFindsNothingAndLeavesNothingBehind(t *testing.T) {
	t.Parallel()
	b := newBox(t)
	b.run(t, 0, "setup")
	drill := testenv.Run(t, testenv.Binary(t), "drill", "--json", "--database-url", b["DATABASE_URL"], "--nats-url", b["NATS_URL"])
	drill.WaitExit(0, 6*testenv.Deadline)
	stdout, stderr := drill.Stdout(), drill.Stderr()
	report := document(t, stdout)
	if events, _ := report["events"].(float64); events < 500 || report["ok"] != true || !strings.Contains(stderr, "crashes") {
		t.Errorf("%s\n%s", stderr, stdout)
	}
	if repaired, _ := report["repaired"].(float64); repaired == 0 {
		t.Errorf("no skipped event was repaired:\n%s", stderr)
	}
	const left = `SELECT slot_name::text FROM pg_replication_slots WHERE database = current_database()
		UNION SELECT nspname::text FROM pg_namespace WHERE nspname LIKE 'outbox%' UNION SELECT pubname::text FROM pg_publication`
	if left := testenv.Query(t, b["DATABASE_URL"], left); len(left) != 1 {
		t.Errorf("left: %q, want the slot and publication of setup", left)
	}
}

func TestObservingDrillReportsAnOutage(t *testing.T) {
	t.Parallel()
	server := testenv.NATS(t)
	drill := testenv.Run(t, testenv.Binary(t), "drill", "--observe", "--duration", "1h",
		"--database-url", testenv.Postgres(t).NewDatabase(t), "--nats-url", server.URL())
	drill.WaitLine("stands by", 2*testenv.Deadline)
	server.Stop()
	drill.WaitLine("no event arrives since", testenv.Deadline)
	server.Start()
	drill.WaitLine(`\+[\d.]+ s [AB] delivers`, 2*testenv.Deadline)
	drill.Signal(syscall.SIGINT)
	drill.WaitLine("once and in order", 2*testenv.Deadline)
	drill.WaitExit(0, testenv.Deadline)
}
