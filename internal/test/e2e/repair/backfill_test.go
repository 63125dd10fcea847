package repair

import (
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	isPending = "aggregate_id <> 'sent'"

	appendOpenSQL = "SELECT outbox_append('order', 'open', 'placed', '{}')"

	countSlotWaitsSQL = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'transactionid'"
)

// newOutboxWithHistory returns an outbox that has not been set up, with three rows that were sent
// and two that are pending.
func newOutboxWithHistory(t *testing.T, server *testenv.Cluster) *e2e.Outbox {
	t.Helper()

	o := &e2e.Outbox{
		TB:          t,
		DatabaseURL: server.NewDatabase(t),
		NATSURL:     testenv.SharedNATS(t),
		Slot:        testenv.UniqueName("ob"),
		Stream:      testenv.UniqueName("OB"),
		Table:       "public.outbox",
	}
	o.BypassProxies()

	o.Succeed("migrate", "up")
	o.InsertTx("sent", 3)
	o.InsertTx("pending", 2)

	return o
}

func TestNoCommandPublishesTheSkippedHistory(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutboxWithHistory(t, testenv.Postgres(t))

	// Before a backfill has been chosen, commands refuse to guess.
	o.Run("check", "--json").WaitLine("backfill-missing", testenv.Timeout)
	e2e.ExpectError(t, o.Run("setup"), e2e.ExitUsage, "already has rows", "--backfill")
	e2e.ExpectError(t, o.Start("--setup").Program, e2e.ExitUsage, "already has rows", "--backfill")
	e2e.ExpectError(t, o.Run("setup", "--backfill", "all", "--backfill-where", "true"), e2e.ExitUsage, "mutually exclusive", "remove")
	o.ExpectValue("0", "SELECT count(*) FROM pg_publication")

	f := o.StartStreaming("--setup", "--backfill-where", isPending)
	o.Insert("new", 1)
	o.ExpectStored(o.Rows()[3:]...)
	o.WaitConfirmed()
	f.Stop()

	o.DropSlot()
	o.Succeed("setup", "--backfill", "all")
	o.ExpectRecover(e2e.Recovered{})
	o.Succeed("verify")

	o.RecreateStream(func(*jetstream.StreamConfig) {})
	o.Succeed("recover")
	o.StartStreaming()
	o.DeliverAll()
	o.ExpectStored(o.Rows()[3:]...)

	o.ExpectPrune(e2e.Pruned{Deleted: 6})
}

func TestBackfillFollowsPartialInstallations(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	tests := map[string]func(*testing.T, *e2e.Outbox){
		"setup without slot": func(_ *testing.T, o *e2e.Outbox) {
			o.Succeed("setup", "--no-slot", "--backfill-where", isPending)
			o.Insert("between", 1)
		},
		"empty slot": func(t *testing.T, o *e2e.Outbox) {
			o.Succeed("publication", "create")
			o.CreateSlot()
			createStream(o)

			for _, command := range []string{"slot create", "recover", "verify"} {
				e2e.ExpectError(t, o.Run(strings.Fields(command)...), e2e.ExitOperator, "no outbox is defined", "outbox-cdc setup")
			}
		},
		"slot with newer events": func(_ *testing.T, o *e2e.Outbox) {
			o.Succeed("publication", "create")
			o.CreateSlot()
			o.Insert("between", 1)
		},
	}

	for name, prepare := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutboxWithHistory(t, testenv.Postgres(t))
			prepare(t, o)

			o.Succeed("setup", "--backfill-where", isPending)
			o.Insert("new", 1)
			o.ExpectRecover(e2e.Recovered{}, "--no-failover")

			o.StartStreaming()
			o.ExpectStored(o.Rows()[3:]...)
		})
	}
}

func TestBackfillIsRememberedUntilTheSlotIsCreated(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutboxWithHistory(t, testenv.Postgres(t))
	o.Succeed("setup", "--no-slot", "--backfill-where", isPending)
	o.Insert("between", 1)

	o.Succeed("setup")
	o.Insert("new", 1)

	o.StartStreaming()
	o.ExpectStored(o.Rows()[3:]...)
}

// createStream creates the outbox's stream without running setup.
func createStream(o *e2e.Outbox) {
	o.TB.Helper()

	config := jetstream.StreamConfig{Name: o.Stream, Subjects: []string{o.Stream + ".>"}}
	if _, err := testenv.JetStream(o.TB, o.NATSURL).CreateStream(o.TB.Context(), config); err != nil {
		o.TB.Fatal(err)
	}
}

// The subtests share a dedicated server and run in sequence, because an open transaction keeps
// every database from creating a slot.
func TestBackfillSurvivesWritersAndKills(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, nil)

	t.Run("killed at each step", func(t *testing.T) {
		o := newOutboxWithHistory(t, server)
		o.Succeed("publication", "create")

		const (
			countLockWaitsSQL = "SELECT count(*) FROM pg_locks WHERE NOT granted"
			countDraftsSQL    = "SELECT count(confirmed_flush_lsn) FROM pg_replication_slots WHERE temporary"
		)

		// Each obstacle blocks a later step: recording the choice, creating the slot, and finding its rows.
		for _, step := range []struct{ obstacle, reachedSQL string }{
			{"LOCK outbox_cdc.outbox_receipt IN SHARE MODE", countLockWaitsSQL},
			{appendOpenSQL, countLockWaitsSQL},
			{"LOCK outbox IN ROW EXCLUSIVE MODE", countDraftsSQL},
		} {
			blocker := o.Connect()
			e2e.ExecInSession(t, blocker, "BEGIN; "+step.obstacle)

			victim := o.Run("setup", "--backfill-where", isPending)
			o.ExpectValue("1", step.reachedSQL)
			victim.Kill()

			e2e.ExecInSession(t, blocker, "COMMIT")
			o.ExpectValue("0", "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'outbox-cdc%'")
		}

		o.Succeed("setup", "--backfill-where", isPending)
		o.Insert("new", 1)
		o.StartStreaming()
		o.ExpectStored(o.Rows()[3:]...)
	})

	t.Run("poller updates rows", func(t *testing.T) {
		o := newOutboxWithHistory(t, server)

		// The poller's commit follows the choice, so its row is still published.
		poller := o.Connect()
		e2e.ExecInSession(t, poller, "BEGIN; UPDATE outbox SET headers = '{}' WHERE id <= 3")
		e2e.ExecInSession(t, poller, "UPDATE outbox SET aggregate_id = 'sent', aggregate_version = NULL WHERE id = 4")

		setup := o.Run("setup", "--backfill-where", isPending)
		o.ExpectValue("1", countSlotWaitsSQL)
		e2e.ExecInSession(t, poller, "COMMIT")
		setup.WaitExit(0, testenv.Timeout)

		o.StartStreaming()
		o.ExpectStored(o.Rows()[3:]...)
	})

	t.Run("empty table gets rows", func(t *testing.T) {
		o := newOutboxWithHistory(t, server)
		o.Exec("TRUNCATE outbox")

		writer := o.Connect()
		e2e.ExecInSession(t, writer, "BEGIN; "+appendOpenSQL)

		setup := o.Run("setup")
		o.ExpectValue("1", countSlotWaitsSQL)
		o.Insert("during", 1)
		e2e.ExecInSession(t, writer, "COMMIT")
		setup.WaitExit(0, testenv.Timeout)

		o.Insert("new", 1)
		o.StartStreaming()
		o.ExpectAll()
	})
}
