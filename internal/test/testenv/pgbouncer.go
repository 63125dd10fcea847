package testenv

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
)

const pgBouncerConfig = `
[databases]
* = host=%s port=%s user=%s

[pgbouncer]
listen_addr = 127.0.0.1
listen_port = %d
unix_socket_dir =
auth_type = any
%s
`

// PgBouncer starts a connection pooler in front of a database, and returns the URL that leads
// through it. Every client is logged in as the user of databaseURL. Each setting is a line of the
// section [pgbouncer], such as "pool_mode = transaction". The pooler is killed after the test.
func PgBouncer(tb testing.TB, databaseURL string, settings ...string) string {
	tb.Helper()

	server := parseURL(tb, databaseURL)

	port, err := devstack.FreePort(tb.Context())
	if err != nil {
		tb.Fatal(err)
	}

	path := filepath.Join(tb.TempDir(), "pgbouncer.ini")
	config := fmt.Sprintf(pgBouncerConfig,
		server.Hostname(), server.Port(), server.User.Username(), port, strings.Join(settings, "\n"))

	if err := os.WriteFile(path, []byte(config), 0o600); err != nil {
		tb.Fatal(err)
	}

	// PgBouncer refuses to run as root. It changes its user after reading the configuration.
	args := []string{path}
	if os.Geteuid() == 0 {
		args = append(args, "--user", "postgres")
	}

	Run(tb, findPgBouncer(tb), args...).WaitLine("process up", Timeout)

	return WithAddress(tb, databaseURL, devstack.Address(port))
}

// findPgBouncer also looks where Debian installs it, which is not in an ordinary user's PATH.
func findPgBouncer(tb testing.TB) string {
	tb.Helper()

	for _, name := range []string{"pgbouncer", "/usr/sbin/pgbouncer"} {
		if path, err := exec.LookPath(name); err == nil {
			return path
		}
	}

	tb.Fatal("PgBouncer is not installed: run .ci/need pgbouncer")

	return ""
}
