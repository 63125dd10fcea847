package cli_test

import (
	"net/url"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestDevDeliversAndLeavesNothingBehind(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	temp := testenv.ReachableDir(t)
	dev := environment{"TMPDIR": temp, "DATABASE_URL": "postgres://nowhere"}.start(t, "dev", "--http", "off")
	env := readExports(dev)

	env.exec(t, `SELECT outbox_append('order', '1', 'OrderPlaced', '{}')`)
	env.run(t, 0, "wait")

	status, _ := env.run(t, 0, "status", "--json")
	expectContains(t, status, `"messages": 1,`)

	dev.Signal(syscall.SIGINT)
	dev.WaitExit(0, testenv.Timeout)

	if _, err := testenv.TryQuery(t.Context(), env["DATABASE_URL"], "SELECT 1"); err == nil {
		t.Error("PostgreSQL is still running")
	}
	if remaining, err := os.ReadDir(temp); err != nil || len(remaining) > 0 {
		t.Errorf("remaining directories: %v, %v", remaining, err)
	}

	databaseURL, err := url.Parse(env["DATABASE_URL"])
	must(t, err)

	password, hasPassword := databaseURL.User.Password()
	if !hasPassword {
		t.Fatal("PostgreSQL has no password")
	}

	expectHidden(t, dev.Stderr(), password)
}

// readExports waits for the variables that dev prints.
func readExports(dev *testenv.Program) environment {
	env := environment{}

	for _, variable := range []string{"DATABASE_URL", "NATS_URL"} {
		line := dev.WaitLine("^export "+variable+"='.*'$", testenv.NewServerTimeout)
		env[variable] = strings.Split(line, "'")[1]
	}

	return env
}
