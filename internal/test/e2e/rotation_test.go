package e2e

import (
	"path/filepath"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestRotatedPasswordIsReadFromThePasswordFile(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	o := newOutboxOn(t, cluster, testenv.SharedNATS(t))
	o.exec("CREATE ROLE fwd LOGIN SUPERUSER PASSWORD 'first'")
	requireLogin(t, cluster, "host all fwd all scram-sha-256")

	passwordFile := filepath.Join(t.TempDir(), "pgpass")
	write(t, passwordFile, []byte("*:*:*:fwd:first\n"))

	o.env = []string{"PGPASSFILE=" + passwordFile}
	o.forwarderDatabaseURL = testenv.WithUser(t, o.databaseURL, "fwd", "")
	f := o.startStreaming()

	o.exec("ALTER ROLE fwd PASSWORD 'second'", "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'fwd'")
	f.waitFailed()

	write(t, passwordFile, []byte("*:*:*:fwd:second\n"))
	f.Signal(syscall.SIGHUP)

	// The slot advances only after the pool has written the receipts.
	o.insert("rotated", 3)
	o.expectAll()
	o.waitConfirmed()
}
