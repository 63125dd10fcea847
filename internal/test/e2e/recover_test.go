package e2e

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestRecoverPublishesMissingEvents(t *testing.T) {
	t.Parallel()

	const insertPoison = `
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, topic)
		VALUES ('order', 'retried', 'placed', 'elsewhere'), ('order', 'dead', 'placed', 'elsewhere')`

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.insert("a", 3)
	o.exec(insertPoison)
	o.deliverAllButDeadLetters()
	f.Kill()

	rows := o.rows()
	retried := rows[3]
	dead := rows[4]

	// Two events are lost with the slot, and two more are written without one. The retry outlives the slot.
	o.insert("b", 2)
	o.run("dead-letter", "retry", retried, "--timeout", "100ms").WaitExit(exitFailed, testenv.Timeout)
	o.dropSlot()
	o.insert("c", 2)

	o.expectRecover(recovered{Queued: 4}, "--dry-run")
	o.expectRecover(recovered{Queued: 4})
	o.expectRecover(recovered{})

	o.startStreaming()
	o.deliverAllButDeadLetters()

	// The retried event is still poison.
	o.expectListedDeadLetters(retried, dead)

	want := slices.Delete(o.rows(), 3, 5)
	if got := testenv.MessageIDs(o.stored()); !slices.Equal(got, want) {
		t.Errorf("the stream contains %s, want %s", summary(got), summary(want))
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

	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(shortWindow)
	o.startStreaming(recoverFlag)
	o.start(recoverFlag)
	writers := o.startLoad(3)

	// Kills are spread over the duration of a run, which is estimated from the previous one.
	runTime := time.Second

	random := testenv.Random(t)
	for kills := 0; kills < 5*testenv.SoakFactor(t); {
		writers.waitWritten(random.Int64N(1000))
		o.dropSlot()

		victim := o.run("recover")
		select {
		case <-victim.Done():
		case <-time.After(random.Duration(runTime)):
			victim.Kill()
			kills++
		}

		// Exit code 1 is a transient failure, so the command is retried.
		for code := 1; code != 0; {
			start := time.Now()
			retry := o.run("recover")
			code = retry.Wait(2 * testenv.Timeout)
			if code > 1 {
				t.Fatalf("recover exited with %d: %s", code, retry.Stderr())
			}
			runTime = min(2*runTime, time.Since(start))
		}
	}

	writers.end()
	o.expectCommitOrder()
	report := documentOf[verification](o, exitOK, "verify")
	t.Logf("verify: %+v", report)

	// The failover column exists only in PostgreSQL 17 and later.
	const selectFailover = `
		SELECT coalesce(to_jsonb(s)->>'failover', 'true')
		FROM pg_replication_slots s
		WHERE slot_name = '%s'`
	o.expectValue("true", fmt.Sprintf(selectFailover, o.slot))
}

func TestAllCommandsAgreeOnAnOldSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.exec("DROP PUBLICATION " + o.slot)
	o.insert("a", 3)

	expectError(t, o.run("setup"), exitOperator, "older than its publication", "outbox-cdc recover")

	for _, command := range []string{"check", "status"} {
		expectError(t, o.run(command), exitOperator, "older than its publication", "outbox-cdc start")
	}
	o.start("--recover=false").expectFailed("publication", "outbox-cdc recover")

	o.startStreaming()
	o.expectAll()
}

// With no forwarder running, PostgreSQL 18 invalidates the slot for being idle, and older versions
// for retaining too much WAL.
func TestRecoverReplacesASlotLostWhileIdle(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, nil)
	o := newOutboxOn(t, server, testenv.SharedNATS(t))
	o.insert("a", 3)

	hasIdleTimeout := server.Major() >= 18
	setLimit := "ALTER SYSTEM SET max_slot_wal_keep_size = 1"
	reason := "wal_removed"
	if hasIdleTimeout {
		setLimit = "ALTER SYSTEM SET idle_replication_slot_timeout = 1"
		reason = "idle_timeout"
	}

	o.exec(setLimit)
	server.Reload(t)
	o.advanceWALSegments(3)
	testenv.Eventually(t, testenv.Timeout, func() error {
		o.exec("CHECKPOINT")
		if o.value("SELECT wal_status FROM pg_replication_slots") != "lost" {
			return errors.New("the slot is not lost")
		}
		return nil
	})

	check := o.run("check", "--json")
	expectError(t, check, exitOperator, reason, "outbox-cdc start")
	if strings.Contains(check.Stdout(), "server-idle-timeout") != hasIdleTimeout {
		t.Errorf("check: %s", check.Stdout())
	}
	expectError(t, o.start("--recover=false").Program, exitOperator, reason, "outbox-cdc recover")

	o.startStreaming("--setup")
	o.expectAll()
}

func TestStartRecoverLeavesAHealthyOutboxAlone(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("expired", 3)

	o.updateStream(func(cfg *jetstream.StreamConfig) {
		shortWindow(cfg)
		cfg.MaxAge = cfg.Duplicates
	})
	o.waitMessageCount(0)
	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxAge = 0 })

	// The first start finds an empty stream, the second one that has messages.
	for _, aggregate := range []string{"first", "second"} {
		o.insert(aggregate, 3)
		f := o.startStreaming()
		o.deliverAll()
		o.expectRecover(recovered{}, "--dry-run")
		f.stop()
		expectNoOutput(t, f.Program, repairMessages)
	}

	o.expectStored(o.rows()[3:]...)
}

func TestUpdatedRowsDoNotMisleadRecover(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("delivered", 3)
	o.purge(jetstream.WithPurgeKeep(2))

	o.dropSlot()
	o.insert("skipped", 3)
	o.exec("UPDATE outbox SET headers = '{}' WHERE id IN (2, 3)")

	o.expectRecover(recovered{Queued: 3})
	o.startStreaming()
	o.expectStored(o.rows()[1:]...)
}

func TestReplacingASlotWarnsAboutDeletedRows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const appendAndDeleteSQL = "SELECT outbox_append('order', '1', 'placed', '{}'); DELETE FROM outbox"

	// The receipt of the first event shows that rows are deleted. The second event is lost with the slot.
	o := newOutbox(t, testenv.SharedNATS(t))
	o.exec(appendAndDeleteSQL)
	o.deliverAndStop("kept", 1)
	o.exec(appendAndDeleteSQL)
	o.dropSlot()

	recovery := o.run("recover")
	recovery.WaitLine("events may be lost", testenv.Timeout)
	recovery.WaitExit(0, testenv.Timeout)

	f := o.startStreaming()
	o.deliverAllButLost()
	o.waitVerdict("incident", exitOperator)
	f.waitMetric(`outbox_cdc_incident_events{kind="lost"}`, 1)
	f.stop()

	for _, p := range []*testenv.Program{recovery, f.Program} {
		expectNoOutput(t, p, noLossClaims)
	}
}

// PostgreSQL reports a missing plugin with the same SQLSTATE as missing WAL.
func TestRecoverKeepsASlotWhosePluginIsMissing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.insert("deleted", 5)
	ids := o.rows()
	o.exec("DELETE FROM outbox")

	o.setDatabase("dynamic_library_path", "/nonexistent")
	o.run("recover").WaitExit(exitOperator, testenv.Timeout)
	o.setDatabase("dynamic_library_path", "$libdir")

	o.startStreaming()
	o.expectStored(ids...)
}
