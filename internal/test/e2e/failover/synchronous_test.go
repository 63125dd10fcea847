package failover

import (
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const cancelWaitsSQL = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

func TestEventWaitsForTheSynchronousStandby(t *testing.T) {
	t.Parallel()

	s := e2e.NewSynchronous(t, "a")
	s.Require("a")

	leader := s.StartStreaming()
	s.Insert("before", 5)
	s.DeliverAll()

	published := s.Rows()
	walsenderPID := s.WalsenderPID()

	e2e.StopServer(t, s.Standbys["a"], devstack.StopImmediate)
	waitForCommit := s.BeginCommit("on", e2e.AppendPaymentSQL)

	leader.WaitLog("waiting for a synchronous standby")
	s.WaitVerdict("waiting-for-standby", 1)
	leader.WaitMetric(`outbox_cdc_verdict{level="critical",verdict="waiting-for-standby"}`, 1)
	e2e.ExpectIDs(t, s.PublishedIDs(), published)

	e2e.StartServer(t, s.Standbys["a"])
	waitForCommit()
	leader.WaitLog("the wait for a synchronous standby is over")
	s.ExpectAll()
	s.WaitVerdict("delivering", e2e.ExitOK)

	if s.WalsenderPID() != walsenderPID {
		t.Error("the leader has given up the slot")
	}
}

func TestForwarderIsNeverASynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := e2e.NewSynchronous(t)
	s.StartStreaming()
	s.Run("tail").WaitLine("waiting for events", testenv.Timeout)

	ownName := s.Value("SELECT application_name FROM pg_stat_replication WHERE pid = " + s.WalsenderPID())

	for _, names := range []string{"*", "ANY 1 (*)", `"` + ownName + `"`} {
		s.Require(names)

		var commits []func()
		for _, level := range []string{"remote_write", "on", "remote_apply"} {
			commits = append(commits, s.BeginCommit(level, "INSERT INTO payment VALUES (1)"))
		}

		s.Run("check").WaitExit(e2e.ExitOperator, testenv.Timeout)
		s.ExpectWaiting("3", nil)

		s.Require("")

		for _, wait := range commits {
			wait()
		}
	}

	s.Insert("after", 3)
	s.ExpectAll()
}

// Both servers have flushed the commit, so the forwarder confirms it. But only one has applied it.
func TestForwarderAppliesNothingAsASynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := e2e.NewSynchronous(t, "a", "b")
	s.StartStreaming()

	ownName := s.Value("SELECT application_name FROM pg_stat_replication WHERE pid = " + s.WalsenderPID())
	s.Require(`FIRST 2 ("` + ownName + `", a, b)`)
	testenv.Exec(t, s.Standbys["b"].URL("postgres"), "SELECT pg_wal_replay_pause()")

	waitForCommit := s.BeginCommit("remote_apply", "INSERT INTO payment VALUES (1)")
	s.ExpectWaiting("1", nil)

	testenv.Exec(t, s.Standbys["b"].URL("postgres"), "SELECT pg_wal_replay_resume()")
	waitForCommit()
}

func TestEventNeedsTheSynchronousStandbysOfItsCommit(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := e2e.NewSynchronous(t, "a", "b")
	s.StartStreaming()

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
		s.Require(names)
		s.WaitStatusUpdates(3)

		published := s.Rows()
		resume := s.Freeze("a")
		waitForCommit := s.BeginCommit("on", e2e.AppendPaymentSQL)

		if waits {
			s.ExpectWaiting("1", published)
			resume()
		}

		waitForCommit()
		s.ExpectAll()
		resume()
	}
}

// A commit whose wait is canceled is visible, although no standby server has it.
func TestRecoveredRowWaitsForTheSynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := e2e.NewSynchronous(t, "a")
	s.Require("a")
	s.DropSlot()

	resume := s.Freeze("a")
	waitForCommit := s.BeginCommit("on", e2e.AppendPaymentSQL)
	s.ExpectValue("1", e2e.WaitingCommitsSQL)
	s.Exec(cancelWaitsSQL)
	waitForCommit()

	s.StartStreaming()
	s.WaitVerdict("waiting-for-standby", 1)
	e2e.ExpectIDs(t, s.PublishedIDs(), nil)

	resume()
	s.ExpectAll()
}

// A new slot waits for the open commits, so no leader gets to see their events.
func TestNewSlotWaitsForTheSynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := e2e.NewSynchronous(t)
	s.DropSlot()
	s.Require("absent")

	waitForCommit := s.BeginCommit("on", e2e.AppendPaymentSQL)
	s.ExpectValue("1", e2e.WaitingCommitsSQL)

	f := s.Start()
	f.WaitLog("waiting for a synchronous standby")
	s.WaitVerdict("waiting-for-standby", 1)
	e2e.ExpectError(t, s.Run("drill"), e2e.ExitOperator, "too few standby servers", "pg_stat_replication")
	e2e.ExpectError(t, s.Run("verify"), e2e.ExitOperator, "too few standby servers", "pg_stat_replication")
	e2e.ExpectError(t, s.Run("wait", "--timeout", "6s"), e2e.ExitFailed, "waiting for a synchronous standby", "pg_stat_replication")

	s.Require("")
	waitForCommit()
	f.WaitLog("the wait for a synchronous standby is over")
	s.ExpectAll()
}

func TestNoCommandWaitsForASynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := e2e.NewSynchronous(t)
	s.DeliverAndStop("delivered", 3)
	s.Require("absent")
	s.StartStreaming()

	for _, command := range []string{"wait", "verify", "status", "recover", "setup", "prune --retention 1h", "replay --event-id " + s.Rows()[0]} {
		s.Succeed(strings.Fields(command)...)
	}
}

func TestCheckConfirmsTheSynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := e2e.NewSynchronous(t, "a")
	s.Require("a")
	s.StartStreaming()

	e2e.ExpectContains(t, s.ExpectBare("check", "--slot", s.Slot), "events are published once the standby servers have their commits")
}

func TestShutdownNeedsNoSynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := e2e.NewSynchronous(t)
	s.Require("*")
	f := s.StartStreaming()

	for _, waitingEvents := range []int{0, 20_000} {
		s.InsertTx("waiting", waitingEvents)
		s.WaitStatusUpdates(2)

		e2e.StopServer(t, s.Primary, devstack.StopFast)
		f.WaitState("retrying")
		e2e.StartServer(t, s.Primary)
		f.WaitState("streaming")
	}

	e2e.ExpectIDs(t, s.PublishedIDs(), nil)
}

func TestOnlySynchronousStandbysNeedAPrivilege(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const grant = "GRANT pg_read_all_stats TO outbox_cdc"

	s := e2e.NewSynchronous(t, "a")
	s.Exec("REVOKE pg_read_all_stats FROM outbox_cdc")

	f := s.StartStreaming()
	s.Insert("before", 1)
	s.DeliverAll()

	s.Require("a")
	f.WaitFailed()
	s.Insert("after", 1)
	s.WaitVerdict("synchronous-privileges", e2e.ExitOperator)

	for _, args := range [][]string{{"status"}, {"check"}, {"start", "--http", "off"}} {
		p := s.Run(args...)
		p.WaitExit(e2e.ExitOperator, testenv.Timeout)
		e2e.ExpectContains(t, p.Stdout()+p.Stderr(), grant)
	}

	e2e.ExpectIDs(t, s.PublishedIDs(), s.IDsOf("before"))

	s.Exec(grant)
	s.ExpectAll()
}

func TestIgnoringTheSynchronousStandbyReleasesNoCommit(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := e2e.NewSynchronous(t)
	s.Exec("REVOKE pg_read_all_stats FROM outbox_cdc")
	s.Require("absent")

	f := s.StartStreaming("--wait-for-standby=false")
	s.Insert("unreplicated", 3)
	s.DeliverAll()
	s.ExpectAll()
	s.WaitVerdict("delivering", e2e.ExitOK)

	s.Require("*")
	waitForCommit := s.BeginCommit("on", e2e.AppendPaymentSQL)
	f.WaitFailed()
	s.WaitVerdict("synchronous-matches-forwarder", e2e.ExitOperator)
	s.ExpectValue("1", e2e.WaitingCommitsSQL)

	s.Require("")
	waitForCommit()
	s.Insert("after", 1)
	s.ExpectAll()
}

// From PostgreSQL 17, the WAL sender of a failover slot can hold the event back itself.
func TestFailoverSlotWaitsForTheSynchronousStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := e2e.NewSynchronous(t)
	f := s.StartStreaming()

	if s.Primary.Major() >= 17 {
		s.Exec("SELECT pg_create_physical_replication_slot('absent', true)", "ALTER SYSTEM SET synchronized_standby_slots = 'absent'")
	}

	s.Require("absent")
	s.WaitStatusUpdates(3)
	s.Insert("waiting", 1)

	f.WaitLog("waiting for a synchronous standby")
	s.WaitVerdict("waiting-for-standby", 1)

	if s.Primary.Major() >= 17 {
		s.Exec("ALTER SYSTEM RESET synchronized_standby_slots")
	}

	s.Require("")
	s.ExpectAll()
}
