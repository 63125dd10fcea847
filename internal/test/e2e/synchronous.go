package e2e

import (
	"fmt"
	"os/exec"
	"sync"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	WaitingCommitsSQL = "SELECT count(*)::text FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
	AppendPaymentSQL  = "SELECT outbox_append('order', '1', 'Paid', '{}')"
)

// Synchronous is an outbox on a primary with standby servers that its commits can be made to wait for. The
// forwarder has the role of docs/guides/production.md. The test's own statements do not wait, except in BeginCommit.
type Synchronous struct {
	*Outbox
	Primary  *testenv.Cluster
	Standbys map[string]*testenv.Cluster
}

func NewSynchronous(t *testing.T, standbyNames ...string) *Synchronous {
	t.Helper()
	return NewSynchronousOn(t, testenv.SharedNATS(t), standbyNames...)
}

func NewSynchronousOn(t *testing.T, natsURL string, standbyNames ...string) *Synchronous {
	t.Helper()

	// Autovacuum commits too, and would be counted among the waiting sessions.
	settings := map[string]string{"synchronous_commit": "on", "autovacuum": "off", "wal_keep_size": "128MB"}

	s := &Synchronous{Primary: testenv.CopyPostgres(t, settings), Standbys: map[string]*testenv.Cluster{}}
	s.Outbox = NewOutboxOn(t, s.Primary, natsURL)
	s.Exec("ALTER ROLE CURRENT_USER SET synchronous_commit = local",
		"CREATE TABLE payment (cents int)",
		"CREATE ROLE outbox_cdc LOGIN REPLICATION PASSWORD 'secret' IN ROLE pg_read_all_stats",
		GrantAllSQL("outbox_cdc"))
	s.ForwarderDatabaseURL = testenv.WithUser(t, s.DatabaseURL, "outbox_cdc", "secret")

	for _, name := range standbyNames {
		standby := testenv.CopyPostgres(t, settings)
		BaseBackup(t, s.Primary, standby)
		StartInRecovery(t, standby, fmt.Sprintf("primary_conninfo = '%s&application_name=%s'\n", s.Primary.URL("postgres"), name))

		s.Standbys[name] = standby
		s.ExpectValue("1", "SELECT count(*)::text FROM pg_stat_replication WHERE state = 'streaming' AND application_name = '"+name+"'")
	}

	return s
}

// Require sets synchronous_standby_names.
func (s *Synchronous) Require(names string) {
	s.TB.Helper()

	s.Exec("ALTER SYSTEM SET synchronous_standby_names = '" + names + "'")
	s.Primary.Reload(s.TB)

	// It is the checkpointer that makes commits wait, once it has read the setting.
	s.Exec("CHECKPOINT")
}

// BeginCommit runs a transaction in the background. The function that it returns waits for the commit.
func (s *Synchronous) BeginCommit(level, sql string) (wait func()) {
	s.TB.Helper()

	tx := s.Begin("SET synchronous_commit = " + level + "; " + sql)
	ctx := testenv.Context(s.TB, 4*testenv.Timeout)

	result := make(chan error, 1)
	go func() { result <- tx.Commit(ctx) }()

	return func() {
		s.TB.Helper()

		if err := <-result; err != nil {
			s.TB.Fatal(err)
		}
	}
}

// ExpectWaiting checks that some commits keep waiting while the leader sends status updates, and that the
// stream has only the given events.
func (s *Synchronous) ExpectWaiting(commits string, published []string) {
	s.TB.Helper()

	s.ExpectValue(commits, WaitingCommitsSQL)
	s.WaitStatusUpdates(3)

	if got := s.Value(WaitingCommitsSQL); got != commits {
		s.TB.Fatalf("%s commits are still waiting, want %s", got, commits)
	}

	ExpectIDs(s.TB, s.PublishedIDs(), published)
}

// Freeze stops the WAL receiver of a standby server, which stays connected.
func (s *Synchronous) Freeze(name string) (resume func()) {
	s.TB.Helper()

	pid := testenv.Query(s.TB, s.Standbys[name].URL("postgres"), "SELECT pid::text FROM pg_stat_wal_receiver")[0]
	Command(s.TB, "kill", "-STOP", pid)

	resume = sync.OnceFunc(func() { _ = exec.Command("kill", "-CONT", pid).Run() }) // The process may be gone.
	s.TB.Cleanup(resume)

	return resume
}
