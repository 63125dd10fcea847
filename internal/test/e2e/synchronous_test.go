package e2e

import (
	"fmt"
	"os/exec"
	"strings"
	"sync"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	waitingCommitsSQL = "SELECT count(*)::text FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
	cancelWaitsSQL    = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
	appendPaymentSQL  = "SELECT outbox_append('order', '1', 'Paid', '{}')"
)

// synchronous is an outbox on a primary with standby servers that its commits can be made to wait for. The
// forwarder has the role of docs/guides/production.md. The test's own statements do not wait, except in beginCommit.
type synchronous struct {
	*outbox
	primary  *testenv.Cluster
	standbys map[string]*testenv.Cluster
}

func newSynchronous(t *testing.T, standbyNames ...string) *synchronous {
	t.Helper()
	return newSynchronousOn(t, testenv.SharedNATS(t), standbyNames...)
}

func newSynchronousOn(t *testing.T, natsURL string, standbyNames ...string) *synchronous {
	t.Helper()

	// Autovacuum commits too, and would be counted among the waiting sessions.
	settings := map[string]string{"synchronous_commit": "on", "autovacuum": "off", "wal_keep_size": "128MB"}

	s := &synchronous{primary: testenv.CopyPostgres(t, settings), standbys: map[string]*testenv.Cluster{}}
	s.outbox = newOutboxOn(t, s.primary, natsURL)
	s.exec("ALTER ROLE CURRENT_USER SET synchronous_commit = local",
		"CREATE TABLE payment (cents int)",
		"CREATE ROLE outbox_cdc LOGIN REPLICATION PASSWORD 'secret' IN ROLE pg_read_all_stats",
		grantAllSQL("outbox_cdc"))
	s.forwarderDatabaseURL = testenv.WithUser(t, s.databaseURL, "outbox_cdc", "secret")

	for _, name := range standbyNames {
		standby := testenv.CopyPostgres(t, settings)
		baseBackup(t, s.primary, standby)
		startInRecovery(t, standby, fmt.Sprintf("primary_conninfo = '%s&application_name=%s'\n", s.primary.URL("postgres"), name))

		s.standbys[name] = standby
		s.expectValue("1", "SELECT count(*)::text FROM pg_stat_replication WHERE state = 'streaming' AND application_name = '"+name+"'")
	}

	return s
}

// require sets synchronous_standby_names.
func (s *synchronous) require(names string) {
	s.tb.Helper()

	s.exec("ALTER SYSTEM SET synchronous_standby_names = '" + names + "'")
	s.primary.Reload(s.tb)

	// It is the checkpointer that makes commits wait, once it has read the setting.
	s.exec("CHECKPOINT")
}

// beginCommit runs a transaction in the background. The function that it returns waits for the commit.
func (s *synchronous) beginCommit(level, sql string) (wait func()) {
	s.tb.Helper()

	tx := s.begin("SET synchronous_commit = " + level + "; " + sql)
	ctx := testenv.Context(s.tb, 4*testenv.Timeout)

	result := make(chan error, 1)
	go func() { result <- tx.Commit(ctx) }()

	return func() {
		s.tb.Helper()

		if err := <-result; err != nil {
			s.tb.Fatal(err)
		}
	}
}

// expectWaiting checks that some commits keep waiting while the leader sends status updates, and that the
// stream has only the given events.
func (s *synchronous) expectWaiting(commits string, published []string) {
	s.tb.Helper()

	s.expectValue(commits, waitingCommitsSQL)
	s.waitStatusUpdates(3)

	if got := s.value(waitingCommitsSQL); got != commits {
		s.tb.Fatalf("%s commits are still waiting, want %s", got, commits)
	}

	expectIDs(s.tb, s.publishedIDs(), published)
}

// freeze stops the WAL receiver of a standby server, which stays connected.
func (s *synchronous) freeze(name string) (resume func()) {
	s.tb.Helper()

	pid := testenv.Query(s.tb, s.standbys[name].URL("postgres"), "SELECT pid::text FROM pg_stat_wal_receiver")[0]
	command(s.tb, "kill", "-STOP", pid)

	resume = sync.OnceFunc(func() { _ = exec.Command("kill", "-CONT", pid).Run() }) // The process may be gone.
	s.tb.Cleanup(resume)

	return resume
}

func TestEventWaitsForTheSynchronousStandby(t *testing.T) {
	t.Parallel()

	s := newSynchronous(t, "a")
	s.require("a")

	leader := s.startStreaming()
	s.insert("before", 5)
	s.deliverAll()

	published := s.rows()
	walsenderPID := s.walsenderPID()

	stopServer(t, s.standbys["a"], devstack.StopImmediate)
	waitForCommit := s.beginCommit("on", appendPaymentSQL)

	leader.waitLog("waiting for a synchronous standby")
	s.waitVerdict("waiting-for-standby", 1)
	leader.waitMetric(`outbox_cdc_verdict{level="critical",verdict="waiting-for-standby"}`, 1)
	expectIDs(t, s.publishedIDs(), published)

	startServer(t, s.standbys["a"])
	waitForCommit()
	leader.waitLog("the wait for a synchronous standby is over")
	s.expectAll()
	s.waitVerdict("delivering", exitOK)

	if s.walsenderPID() != walsenderPID {
		t.Error("the leader has given up the slot")
	}
}

func TestForwarderIsNeverASynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := newSynchronous(t)
	s.startStreaming()
	s.run("tail").WaitLine("waiting for events", testenv.Timeout)

	ownName := s.value("SELECT application_name FROM pg_stat_replication WHERE pid = " + s.walsenderPID())

	for _, names := range []string{"*", "ANY 1 (*)", `"` + ownName + `"`} {
		s.require(names)

		var commits []func()
		for _, level := range []string{"remote_write", "on", "remote_apply"} {
			commits = append(commits, s.beginCommit(level, "INSERT INTO payment VALUES (1)"))
		}

		s.run("check").WaitExit(exitOperator, testenv.Timeout)
		s.expectWaiting("3", nil)

		s.require("")

		for _, wait := range commits {
			wait()
		}
	}

	s.insert("after", 3)
	s.expectAll()
}

// Both servers have flushed the commit, so the forwarder confirms it. But only one has applied it.
func TestForwarderAppliesNothingAsASynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := newSynchronous(t, "a", "b")
	s.startStreaming()

	ownName := s.value("SELECT application_name FROM pg_stat_replication WHERE pid = " + s.walsenderPID())
	s.require(`FIRST 2 ("` + ownName + `", a, b)`)
	testenv.Exec(t, s.standbys["b"].URL("postgres"), "SELECT pg_wal_replay_pause()")

	waitForCommit := s.beginCommit("remote_apply", "INSERT INTO payment VALUES (1)")
	s.expectWaiting("1", nil)

	testenv.Exec(t, s.standbys["b"].URL("postgres"), "SELECT pg_wal_replay_resume()")
	waitForCommit()
}

func TestEventNeedsTheSynchronousStandbysOfItsCommit(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := newSynchronous(t, "a", "b")
	s.startStreaming()

	// Server a is frozen.
	mustWait := map[string]bool{
		"a, b":           true,
		"FIRST 1 (b, a)": false,
		"FIRST 2 (b, a)": true,
		"ANY 1 (a, b)":   false,
		"ANY 2 (*)":      true,
	}

	for names, waits := range mustWait {
		t.Log(names)
		s.require(names)
		s.waitStatusUpdates(3)

		published := s.rows()
		resume := s.freeze("a")
		waitForCommit := s.beginCommit("on", appendPaymentSQL)

		if waits {
			s.expectWaiting("1", published)
			resume()
		}

		waitForCommit()
		s.expectAll()
		resume()
	}
}

// A commit whose wait is canceled is visible, although no standby server has it.
func TestRecoveredRowWaitsForTheSynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := newSynchronous(t, "a")
	s.require("a")
	s.dropSlot()

	resume := s.freeze("a")
	waitForCommit := s.beginCommit("on", appendPaymentSQL)
	s.expectValue("1", waitingCommitsSQL)
	s.exec(cancelWaitsSQL)
	waitForCommit()

	s.startStreaming()
	s.waitVerdict("waiting-for-standby", 1)
	expectIDs(t, s.publishedIDs(), nil)

	resume()
	s.expectAll()
}

// A new slot waits for the open commits, so no leader gets to see their events.
func TestNewSlotWaitsForTheSynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := newSynchronous(t)
	s.dropSlot()
	s.require("absent")

	waitForCommit := s.beginCommit("on", appendPaymentSQL)
	s.expectValue("1", waitingCommitsSQL)

	f := s.start()
	f.waitLog("waiting for a synchronous standby")
	s.waitVerdict("waiting-for-standby", 1)
	expectError(t, s.run("drill"), exitOperator, "too few standby servers", "pg_stat_replication")
	expectError(t, s.run("verify"), exitOperator, "too few standby servers", "pg_stat_replication")
	expectError(t, s.run("wait", "--timeout", "6s"), exitFailed, "waiting for a synchronous standby", "pg_stat_replication")

	s.require("")
	waitForCommit()
	f.waitLog("the wait for a synchronous standby is over")
	s.expectAll()
}

func TestNoCommandWaitsForASynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := newSynchronous(t)
	s.deliverAndStop("delivered", 3)
	s.require("absent")
	s.startStreaming()

	for _, command := range []string{"wait", "verify", "status", "recover", "setup", "prune --retention 1h", "replay --event-id " + s.rows()[0]} {
		s.succeed(strings.Fields(command)...)
	}
}

func TestCheckConfirmsTheSynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := newSynchronous(t, "a")
	s.require("a")
	s.startStreaming()

	expectContains(t, s.expectBare("check", "--slot", s.slot), "events are published once the standby servers have their commits")
}

func TestShutdownNeedsNoSynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := newSynchronous(t)
	s.require("*")
	f := s.startStreaming()

	for _, waitingEvents := range []int{0, 20_000} {
		s.insertTx("waiting", waitingEvents)
		s.waitStatusUpdates(2)

		stopServer(t, s.primary, devstack.StopFast)
		f.waitState("retrying")
		startServer(t, s.primary)
		f.waitState("streaming")
	}

	expectIDs(t, s.publishedIDs(), nil)
}

func TestOnlySynchronousStandbysNeedAPrivilege(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const grant = "GRANT pg_read_all_stats TO outbox_cdc"

	s := newSynchronous(t, "a")
	s.exec("REVOKE pg_read_all_stats FROM outbox_cdc")

	f := s.startStreaming()
	s.insert("before", 1)
	s.deliverAll()

	s.require("a")
	f.waitFailed()
	s.insert("after", 1)
	s.waitVerdict("synchronous-privileges", exitOperator)

	for _, args := range [][]string{{"status"}, {"check"}, {"start", "--http", "off"}} {
		p := s.run(args...)
		p.WaitExit(exitOperator, testenv.Timeout)
		expectContains(t, p.Stdout()+p.Stderr(), grant)
	}

	expectIDs(t, s.publishedIDs(), s.idsOf("before"))

	s.exec(grant)
	s.expectAll()
}

func TestIgnoringTheSynchronousStandbyReleasesNoCommit(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := newSynchronous(t)
	s.exec("REVOKE pg_read_all_stats FROM outbox_cdc")
	s.require("absent")

	f := s.startStreaming("--wait-for-standby=false")
	s.insert("unreplicated", 3)
	s.deliverAll()
	s.expectAll()
	s.waitVerdict("delivering", exitOK)

	s.require("*")
	waitForCommit := s.beginCommit("on", appendPaymentSQL)
	f.waitFailed()
	s.waitVerdict("synchronous-matches-forwarder", exitOperator)
	s.expectValue("1", waitingCommitsSQL)

	s.require("")
	waitForCommit()
	s.insert("after", 1)
	s.expectAll()
}

// From PostgreSQL 17, the WAL sender of a failover slot can hold the event back itself.
func TestFailoverSlotWaitsForTheSynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := newSynchronous(t)
	f := s.startStreaming()

	if s.primary.Major() >= 17 {
		s.exec("SELECT pg_create_physical_replication_slot('absent', true)", "ALTER SYSTEM SET synchronized_standby_slots = 'absent'")
	}

	s.require("absent")
	s.waitStatusUpdates(3)
	s.insert("waiting", 1)

	f.waitLog("waiting for a synchronous standby")
	s.waitVerdict("waiting-for-standby", 1)

	if s.primary.Major() >= 17 {
		s.exec("ALTER SYSTEM RESET synchronized_standby_slots")
	}

	s.require("")
	s.expectAll()
}
