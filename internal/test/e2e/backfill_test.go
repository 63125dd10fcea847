package e2e

import (
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	isPending = "aggregate_id <> 'sent'"

	appendOpenSQL = "SELECT outbox_append('order', 'open', 'placed', '{}')"

	countSlotWaitsSQL = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'transactionid'"
)

// newOutboxWithHistory returns an outbox that has not been set up, with three rows that were sent
// and two that are pending.
func newOutboxWithHistory(t *testing.T, server *testenv.Cluster) *outbox {
	t.Helper()

	o := &outbox{
		tb:          t,
		databaseURL: server.NewDatabase(t),
		natsURL:     testenv.SharedNATS(t),
		slot:        testenv.UniqueName("ob"),
		stream:      testenv.UniqueName("OB"),
		table:       "public.outbox",
	}
	o.bypassProxies()

	o.succeed("migrate", "up")
	o.insertTx("sent", 3)
	o.insertTx("pending", 2)

	return o
}

func TestNoCommandPublishesTheSkippedHistory(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutboxWithHistory(t, testenv.Postgres(t))

	// Before a backfill has been chosen, commands refuse to guess.
	o.run("check", "--json").WaitLine("backfill-missing", testenv.Timeout)
	expectError(t, o.run("setup"), exitUsage, "already has rows", "--backfill")
	expectError(t, o.start("--setup").Program, exitUsage, "already has rows", "--backfill")
	expectError(t, o.run("setup", "--backfill", "all", "--backfill-where", "true"), exitUsage, "mutually exclusive", "remove")
	o.expectValue("0", "SELECT count(*) FROM pg_publication")

	f := o.startStreaming("--setup", "--backfill-where", isPending)
	o.insert("new", 1)
	o.expectStored(o.rows()[3:]...)
	o.waitConfirmed()
	f.stop()

	o.dropSlot()
	o.succeed("setup", "--backfill", "all")
	o.expectRecover(recovered{})
	o.succeed("verify")

	o.recreateStream(func(*jetstream.StreamConfig) {})
	o.succeed("recover")
	o.startStreaming()
	o.deliverAll()
	o.expectStored(o.rows()[3:]...)

	o.expectPrune(pruned{Deleted: 6})
}

func TestBackfillFollowsPartialInstallations(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	tests := map[string]func(*testing.T, *outbox){
		"setup without slot": func(_ *testing.T, o *outbox) {
			o.succeed("setup", "--no-slot", "--backfill-where", isPending)
			o.insert("between", 1)
		},
		"empty slot": func(t *testing.T, o *outbox) {
			o.succeed("publication", "create")
			o.createSlot()
			o.createStream()

			for _, command := range []string{"slot create", "recover", "verify"} {
				expectError(t, o.run(strings.Fields(command)...), exitOperator, "no outbox is defined", "outbox-cdc setup")
			}
		},
		"slot with newer events": func(_ *testing.T, o *outbox) {
			o.succeed("publication", "create")
			o.createSlot()
			o.insert("between", 1)
		},
	}

	for name, prepare := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutboxWithHistory(t, testenv.Postgres(t))
			prepare(t, o)

			o.succeed("setup", "--backfill-where", isPending)
			o.insert("new", 1)
			o.expectRecover(recovered{}, "--no-failover")

			o.startStreaming()
			o.expectStored(o.rows()[3:]...)
		})
	}
}

func TestBackfillIsRememberedUntilTheSlotIsCreated(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutboxWithHistory(t, testenv.Postgres(t))
	o.succeed("setup", "--no-slot", "--backfill-where", isPending)
	o.insert("between", 1)

	o.succeed("setup")
	o.insert("new", 1)

	o.startStreaming()
	o.expectStored(o.rows()[3:]...)
}

// createStream creates the outbox's stream without running setup.
func (o *outbox) createStream() {
	o.tb.Helper()

	config := jetstream.StreamConfig{Name: o.stream, Subjects: []string{o.stream + ".>"}}
	if _, err := testenv.JetStream(o.tb, o.natsURL).CreateStream(o.tb.Context(), config); err != nil {
		o.tb.Fatal(err)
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
		o.succeed("publication", "create")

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
			blocker := o.connect()
			execInSession(t, blocker, "BEGIN; "+step.obstacle)

			victim := o.run("setup", "--backfill-where", isPending)
			o.expectValue("1", step.reachedSQL)
			victim.Kill()

			execInSession(t, blocker, "COMMIT")
			o.expectValue("0", "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'outbox-cdc%'")
		}

		o.succeed("setup", "--backfill-where", isPending)
		o.insert("new", 1)
		o.startStreaming()
		o.expectStored(o.rows()[3:]...)
	})

	t.Run("poller updates rows", func(t *testing.T) {
		o := newOutboxWithHistory(t, server)

		// The poller's commit follows the choice, so its row is still published.
		poller := o.connect()
		execInSession(t, poller, "BEGIN; UPDATE outbox SET headers = '{}' WHERE id <= 3")
		execInSession(t, poller, "UPDATE outbox SET aggregate_id = 'sent', aggregate_version = NULL WHERE id = 4")

		setup := o.run("setup", "--backfill-where", isPending)
		o.expectValue("1", countSlotWaitsSQL)
		execInSession(t, poller, "COMMIT")
		setup.WaitExit(0, testenv.Timeout)

		o.startStreaming()
		o.expectStored(o.rows()[3:]...)
	})

	t.Run("empty table gets rows", func(t *testing.T) {
		o := newOutboxWithHistory(t, server)
		o.exec("TRUNCATE outbox")

		writer := o.connect()
		execInSession(t, writer, "BEGIN; "+appendOpenSQL)

		setup := o.run("setup")
		o.expectValue("1", countSlotWaitsSQL)
		o.insert("during", 1)
		execInSession(t, writer, "COMMIT")
		setup.WaitExit(0, testenv.Timeout)

		o.insert("new", 1)
		o.startStreaming()
		o.expectAll()
	})
}
