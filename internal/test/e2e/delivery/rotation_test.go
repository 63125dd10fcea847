package delivery

import (
	"path/filepath"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestRotatedPasswordIsReadFromThePasswordFile(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, cluster, testenv.SharedNATS(t))
	o.Exec("CREATE ROLE fwd LOGIN SUPERUSER PASSWORD 'first'")
	e2e.RequireLogin(t, cluster, "host all fwd all scram-sha-256")

	passwordFile := filepath.Join(t.TempDir(), "pgpass")
	e2e.Write(t, passwordFile, []byte("*:*:*:fwd:first\n"))

	o.Env = []string{"PGPASSFILE=" + passwordFile}
	o.ForwarderDatabaseURL = testenv.WithUser(t, o.DatabaseURL, "fwd", "")
	f := o.StartStreaming()

	o.Exec("ALTER ROLE fwd PASSWORD 'second'", "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'fwd'")
	f.WaitFailed()

	e2e.Write(t, passwordFile, []byte("*:*:*:fwd:second\n"))
	f.Signal(syscall.SIGHUP)

	// The slot advances only after the pool has written the receipts.
	o.Insert("rotated", 3)
	o.ExpectAll()
	o.WaitConfirmed()
}
