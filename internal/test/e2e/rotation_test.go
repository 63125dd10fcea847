package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestRotatedPasswordsAreReadFromFiles(t *testing.T) {
	t.Parallel()

	natsUser := func(password string) string { return natsUsers(fmt.Sprintf("{user: fwd, password: %q}", password)) }

	cluster := testenv.NewPostgres(t, devstack.PostgresOptions{})
	server := testenv.NATS(t, natsUser("first"))
	o := newOutboxOn(t, cluster, testenv.WithUser(t, server.URL(), "admin", "admin"))
	o.exec("CREATE ROLE fwd LOGIN SUPERUSER PASSWORD 'first'")

	hba := filepath.Join(cluster.DataDir(), "pg_hba.conf")
	rules, err := os.ReadFile(hba)
	if err != nil {
		t.Fatal(err)
	}
	write(t, hba, append([]byte("host all fwd all scram-sha-256\n"), rules...))
	cluster.Reload(t)

	configFile := filepath.Join(t.TempDir(), "config.yml")
	contextFile := filepath.Join(t.TempDir(), "context.json")
	writeFiles := func(databaseURL, password string) {
		write(t, configFile, fmt.Appendf(nil, "database-url: %s\nslot: %s\nstream: %s\nsubject: '%[3]s.{aggregate_type}.{event_type}'\n",
			testenv.WithUser(t, databaseURL, "fwd", password), o.slot, o.stream))
		write(t, contextFile, fmt.Appendf(nil, `{"url": %q, "user": "fwd", "password": %q}`, server.URL(), password))
	}
	disconnect := func() { o.exec("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'fwd'") }

	writeFiles(o.databaseURL, "first")
	f := testenv.RunCommand(t, testenv.Command{
		Path: testenv.Binary(t),
		Args: []string{"start", "--config", configFile, "--nats-context", contextFile, "--http", "off"},
	})
	f.WaitLine(`"state":"streaming"`, testenv.Timeout)

	o.exec("ALTER ROLE fwd PASSWORD 'second'")
	server.Reload(natsUser("second"))
	disconnect()
	f.WaitLine(`"state":"failed"`, testenv.Timeout)

	writeFiles(o.databaseURL, "second")
	f.Signal(syscall.SIGHUP)

	// The slot advances only after the pool has written the receipts.
	o.insert("rotated", 3)
	o.expectAll()
	o.waitConfirmed()

	// A running process does not follow the file to another database.
	writeFiles(cluster.URL("postgres"), "second")
	disconnect()
	f.WaitLine("a setting was not reloaded", testenv.Timeout)

	o.insert("edited", 3)
	o.expectAll()
	o.waitConfirmed()
}
