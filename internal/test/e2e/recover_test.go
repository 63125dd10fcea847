package e2e

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// dropSlot takes the slot away from whoever reads it.
func (o *outbox) dropSlot() {
	o.tb.Helper()
	const terminate = "SELECT pg_terminate_backend(active_pid)::text FROM pg_replication_slots WHERE slot_name = $1 AND active"
	const drop = "SELECT pg_drop_replication_slot(slot_name)::text FROM pg_replication_slots WHERE slot_name = $1"
	ctx := testenv.Context(o.tb, testenv.Deadline)
	testenv.Eventually(o.tb, testenv.Deadline, func() error {
		if _, err := testenv.TryQuery(ctx, o.databaseURL, terminate, o.slot); err != nil {
			return err
		}
		_, err := testenv.TryQuery(ctx, o.databaseURL, drop, o.slot)
		return err
	})
}

type recovered struct {
	Queued, Accepted, Refill int
	Slot                     string
}

// expectRecover runs recover and checks its report.
func (o *outbox) expectRecover(want recovered, flags ...string) {
	o.tb.Helper()

	want.Slot = o.slot
	if got := documentOf[recovered](o, 0, append([]string{"recover"}, flags...)...); got != want {
		o.tb.Fatalf("recover %v: %+v, want %+v", flags, got, want)
	}
}

func TestRecoverSendsWhatTheStreamLacks(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	p := o.startStreaming()
	o.insert("a", 3)
	o.exec("INSERT INTO outbox (aggregate_type, aggregate_id, event_type, topic) VALUES ('order', 'retried', 'placed', 'elsewhere'), ('order', 'dead', 'placed', 'elsewhere')")
	o.deliverAll()
	p.Kill()
	rows := o.rows()
	o.insert("b", 2)
	testenv.Eventually(t, testenv.Deadline, func() error { // the server has to notice that the forwarder is gone
		if p := o.run("dead-letter", "retry", rows[3]); p.Wait(testenv.Deadline) != 0 {
			return fmt.Errorf("retry: %s", p.Stderr())
		}
		return nil
	})
	o.dropSlot()
	o.insert("c", 2)

	o.expectRecover(recovered{Queued: 5}, "--dry-run")
	o.expectRecover(recovered{Queued: 5})
	o.expectRecover(recovered{})

	o.startStreaming()
	o.deliverAll()
	list := documentOf[deadLetters](o, 0, "dead-letter", "list") // the retried one is dead again
	if list.Open != 2 || list.DeadLetters[0].EventID != rows[4] || list.DeadLetters[1].EventID != rows[3] {
		t.Errorf("dead letters: %+v", list)
	}
	if got, want := testenv.MessageIDs(o.stored()), slices.Delete(o.rows(), 3, 5); !slices.Equal(got, want) {
		t.Errorf("stream holds %s, want %s", summary(got), summary(want))
	}
}

func TestKilledRecoverLosesAndRepeatsNothing(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(shortWindow)
	o.startStreaming()
	o.start()
	l := o.startLoad(3)
	lasts := time.Second // how long the last whole run took
	for kills := 0; kills < 5*testenv.SoakFactor(t); {
		l.waitWritten(rand.Int64N(1000))
		o.dropSlot()
		p := o.run("recover")
		select {
		case <-p.Done():
		case <-time.After(rand.N(lasts)):
			p.Kill()
			kills++
		}
		for code := 1; code != 0; {
			began, p := time.Now(), o.run("recover")
			if code = p.Wait(2 * testenv.Deadline); code > 1 {
				t.Fatalf("recover ended with %d: %s", code, p.Stderr())
			}
			lasts = min(2*lasts, time.Since(began))
		}
	}
	l.end()
	o.expectCommitOrder()
	t.Logf("verify: %+v", documentOf[verification](o, 0, "verify"))
	o.expectValue("true", "SELECT coalesce(to_jsonb(s)->>'failover', 'true') FROM pg_replication_slots s WHERE slot_name = '"+o.slot+"'")
}

func TestAllCommandsAgreeOnAnOldSlot(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.exec("DROP PUBLICATION " + o.slot)
	o.insert("a", 3)
	for _, command := range []string{"setup", "check", "status"} {
		expectRefusal(t, o.run(command), 3, "older than its publication", "outbox-cdc recover")
	}
	o.start().expectFailed("publication", "outbox-cdc recover")
	o.startStreaming("--recover")
	o.expectAll()
}

// No forwarder runs. PostgreSQL 18 gives up the slot since it is idle, older ones since it keeps too much WAL.
func TestRecoverReplacesASlotLostWhileIdle(t *testing.T) {
	t.Parallel()
	server := testenv.NewPostgres(t, devstack.PostgresOptions{})
	o := newOutboxOn(t, server, testenv.SharedNATS(t))
	o.insert("a", 3)
	setting, reason := "max_slot_wal_keep_size", "wal_removed"
	if server.Major() >= 18 {
		setting, reason = "idle_replication_slot_timeout", "idle_timeout"
	}
	o.exec("ALTER SYSTEM SET " + setting + " = 1")
	server.Reload(t)
	for range 3 {
		o.exec("SELECT pg_logical_emit_message(true, 'wal', '')", "SELECT pg_switch_wal()")
	}
	testenv.Eventually(t, testenv.Deadline, func() error {
		if o.exec("CHECKPOINT"); o.value("SELECT wal_status FROM pg_replication_slots") != "lost" {
			return errors.New("the slot is not lost")
		}
		return nil
	})
	check := o.run("check", "--json")
	expectRefusal(t, check, 3, reason, "outbox-cdc recover")
	if strings.Contains(check.Stdout(), "server-idle-timeout") != (server.Major() >= 18) {
		t.Errorf("check: %s", check.Stdout())
	}
	expectRefusal(t, o.start().Program, 3, reason, "outbox-cdc recover")
	o.startStreaming("--setup", "--recover")
	o.expectAll()
}

func TestStartRecoverLeavesAHealthyOutboxAlone(t *testing.T) {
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
		f := o.startStreaming("--recover")
		o.deliverAll()
		o.expectRecover(recovered{}, "--dry-run")
		f.stop()
		expectNoOutput(t, f.Program, repairMessages)
	}

	o.expectStored(o.rows()[3:]...)
}

func TestUpdatedRowsDoNotMisleadRecover(t *testing.T) {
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
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.exec("SELECT outbox_append('order', '1', 'placed', '{}'); DELETE FROM outbox")
	o.dropSlot()

	recovery := o.run("recover")
	recovery.WaitLine("slot replaced", testenv.Deadline)
	recovery.WaitExit(0, testenv.Deadline)

	f := o.startStreaming()
	o.deliverAll()
	status := o.run("status")
	status.WaitExit(0, testenv.Deadline)
	f.stop()

	for _, p := range []*testenv.Program{recovery, f.Program, status} {
		expectNoOutput(t, p, noLossClaims)
	}
}
