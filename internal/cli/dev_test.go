package cli_test

import (
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestDevDeliversAndLeavesNothingBehind(t *testing.T) {
	t.Parallel()
	temp := testenv.ReachableDir(t)
	r := testenv.RunCommand(t, testenv.Command{
		Path: testenv.Binary(t), Args: []string{"dev", "--http", "off"}, Env: []string{"TMPDIR=" + temp, "DATABASE_URL=postgres://nowhere"},
	})
	address := func(variable string) string {
		_, rest, _ := strings.Cut(r.WaitLine("^export "+variable+"='.*'$", testenv.Deadline), "'")
		return strings.TrimSuffix(rest, "'")
	}
	database, nats := address("DATABASE_URL"), address("NATS_URL")
	testenv.Exec(t, database, `SELECT outbox_append('order', '1', 'OrderPlaced', '{}')`)
	servers := box{"DATABASE_URL": database, "NATS_URL": nats}
	servers.run(t, 0, "wait")
	if out, _ := servers.run(t, 0, "status", "--json"); !strings.Contains(out, `"messages": 1,`) {
		t.Errorf("status: %s", out)
	}

	r.Signal(syscall.SIGINT)
	r.WaitExit(0, testenv.Deadline)
	if _, err := testenv.TryQuery(t.Context(), database, "SELECT 1"); err == nil {
		t.Error("PostgreSQL still runs")
	}
	if left, err := os.ReadDir(temp); err != nil || len(left) > 0 {
		t.Errorf("folders left: %v, %v", left, err)
	}
}
