package repair

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestRecoverPublishesMissingEvents(t *testing.T) {
	t.Parallel()

	const insertPoison = `
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, topic)
		VALUES ('order', 'retried', 'placed', 'elsewhere'), ('order', 'dead', 'placed', 'elsewhere')`

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	o.Insert("a", 3)
	o.Exec(insertPoison)
	o.DeliverAllButDeadLetters()
	f.Kill()

	rows := o.Rows()
	retried := rows[3]
	dead := rows[4]

	// Two events are lost with the slot, and two more are written without one. The retry outlives the slot.
	o.Insert("b", 2)
	o.Run("dead-letter", "retry", retried, "--timeout", "100ms").WaitExit(e2e.ExitFailed, testenv.Timeout)
	o.DropSlot()
	o.Insert("c", 2)

	o.ExpectRecover(e2e.Recovered{Queued: 4}, "--dry-run")
	o.ExpectRecover(e2e.Recovered{Queued: 4})
	o.ExpectRecover(e2e.Recovered{})

	o.StartStreaming()
	o.DeliverAllButDeadLetters()

	// The retried event is still poison.
	o.ExpectListedDeadLetters(retried, dead)

	want := slices.Delete(o.Rows(), 3, 5)
	if got := testenv.MessageIDs(o.Stored()); !slices.Equal(got, want) {
		t.Errorf("the stream contains %s, want %s", e2e.Summary(got), e2e.Summary(want))
	}
}

func TestKilledRecoverLosesAndDuplicatesNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// With recovery enabled, the forwarders compete with the command.
	for _, flag := range []string{"--recover=false", "--recover=true"} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			killRecoverUnderLoad(t, flag)
		})
	}
}

func killRecoverUnderLoad(t *testing.T, recoverFlag string) {
	t.Helper()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(e2e.ShortWindow)
	o.StartStreaming(recoverFlag)
	o.Start(recoverFlag)
	writers := o.StartLoad(3)

	// Kills are spread over the duration of a run, which is estimated from the previous one.
	runTime := time.Second

	random := testenv.Random(t)
	for kills := 0; kills < 5*testenv.SoakFactor(t); {
		writers.WaitWritten(random.Int64N(1000))
		o.DropSlot()

		victim := o.Run("recover")
		select {
		case <-victim.Done():
		case <-time.After(random.Duration(runTime)):
			victim.Kill()
			kills++
		}

		// Exit code 1 is a transient failure, so the command is retried.
		for code := 1; code != 0; {
			start := time.Now()
			retry := o.Run("recover")
			code = retry.Wait(2 * testenv.Timeout)
			if code > 1 {
				t.Fatalf("recover exited with %d: %s", code, retry.Stderr())
			}
			runTime = min(2*runTime, time.Since(start))
		}
	}

	writers.End()
	o.ExpectCommitOrder()
	report := e2e.DocumentOf[e2e.Verification](o, e2e.ExitOK, "verify")
	t.Logf("verify: %+v", report)

	// The failover column exists only in PostgreSQL 17 and later.
	const selectFailover = `
		SELECT coalesce(to_jsonb(s)->>'failover', 'true')
		FROM pg_replication_slots s
		WHERE slot_name = '%s'`
	o.ExpectValue("true", fmt.Sprintf(selectFailover, o.Slot))
}

func TestAllCommandsAgreeOnAnOldSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Exec("DROP PUBLICATION " + o.Slot)
	o.Insert("a", 3)

	e2e.ExpectError(t, o.Run("setup"), e2e.ExitOperator, "older than its publication", "outbox-cdc recover")

	for _, command := range []string{"check", "status"} {
		e2e.ExpectError(t, o.Run(command), e2e.ExitOperator, "older than its publication", "outbox-cdc start")
	}
	o.Start("--recover=false").ExpectFailed("publication", "outbox-cdc recover")

	o.StartStreaming()
	o.ExpectAll()
}

// With no forwarder running, PostgreSQL 18 invalidates the slot for being idle, and older versions
// for retaining too much WAL.
func TestRecoverReplacesASlotLostWhileIdle(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
	o.Insert("a", 3)

	hasIdleTimeout := server.Major() >= 18
	setLimit := "ALTER SYSTEM SET max_slot_wal_keep_size = 1"
	reason := "wal_removed"
	if hasIdleTimeout {
		setLimit = "ALTER SYSTEM SET idle_replication_slot_timeout = 1"
		reason = "idle_timeout"
	}

	o.Exec(setLimit)
	server.Reload(t)
	o.AdvanceWALSegments(3)
	testenv.Eventually(t, testenv.Timeout, func() error {
		o.Exec("CHECKPOINT")
		if o.Value("SELECT wal_status FROM pg_replication_slots") != "lost" {
			return errors.New("the slot is not lost")
		}
		return nil
	})

	check := o.Run("check", "--json")
	e2e.ExpectError(t, check, e2e.ExitOperator, reason, "outbox-cdc start")
	if strings.Contains(check.Stdout(), "server-idle-timeout") != hasIdleTimeout {
		t.Errorf("check: %s", check.Stdout())
	}
	e2e.ExpectError(t, o.Start("--recover=false").Program, e2e.ExitOperator, reason, "outbox-cdc recover")

	o.StartStreaming("--setup")
	o.ExpectAll()
}

func TestStartRecoverLeavesAHealthyOutboxAlone(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("expired", 3)

	o.UpdateStream(func(cfg *jetstream.StreamConfig) {
		e2e.ShortWindow(cfg)
		cfg.MaxAge = cfg.Duplicates
	})
	o.WaitMessageCount(0)
	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxAge = 0 })

	// The first start finds an empty stream, the second one that has messages.
	for _, aggregate := range []string{"first", "second"} {
		o.Insert(aggregate, 3)
		f := o.StartStreaming()
		o.DeliverAll()
		o.ExpectRecover(e2e.Recovered{}, "--dry-run")
		f.Stop()
		e2e.ExpectNoOutput(t, f.Program, e2e.RepairMessages)
	}

	o.ExpectStored(o.Rows()[3:]...)
}

func TestUpdatedRowsDoNotMisleadRecover(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("delivered", 3)
	o.Purge(jetstream.WithPurgeKeep(2))

	o.DropSlot()
	o.Insert("skipped", 3)
	o.Exec("UPDATE outbox SET headers = '{}' WHERE id IN (2, 3)")

	o.ExpectRecover(e2e.Recovered{Queued: 3})
	o.StartStreaming()
	o.ExpectStored(o.Rows()[1:]...)
}

func TestReplacingASlotWarnsAboutDeletedRows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const appendAndDeleteSQL = "SELECT outbox_append('order', '1', 'placed', '{}'); DELETE FROM outbox"

	// The receipt of the first event shows that rows are deleted. The second event is lost with the slot.
	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Exec(appendAndDeleteSQL)
	o.DeliverAndStop("kept", 1)
	o.Exec(appendAndDeleteSQL)
	o.DropSlot()

	recovery := o.Run("recover")
	recovery.WaitLine("events may be lost", testenv.Timeout)
	recovery.WaitExit(0, testenv.Timeout)

	f := o.StartStreaming()
	o.DeliverAllButLost()
	o.WaitVerdict("incident", e2e.ExitOperator)
	f.WaitMetric(`outbox_cdc_incident_events{kind="lost"}`, 1)
	f.Stop()

	for _, p := range []*testenv.Program{recovery, f.Program} {
		e2e.ExpectNoOutput(t, p, e2e.NoLossClaims)
	}
}

// PostgreSQL reports a missing plugin with the same SQLSTATE as missing WAL.
func TestRecoverKeepsASlotWhosePluginIsMissing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Insert("deleted", 5)
	ids := o.Rows()
	o.Exec("DELETE FROM outbox")

	o.SetDatabase("dynamic_library_path", "/nonexistent")
	o.Run("recover").WaitExit(e2e.ExitOperator, testenv.Timeout)
	o.SetDatabase("dynamic_library_path", "$libdir")

	o.StartStreaming()
	o.ExpectStored(ids...)
}
