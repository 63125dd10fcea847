package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// The poller's table also has the columns that startLoad writes.
const (
	createPollerTableSQL = `
		CREATE TABLE outbox (
			id                bigserial PRIMARY KEY,
			aggregate_type    text NOT NULL,
			aggregate_id      text NOT NULL,
			aggregate_version bigint,
			event_type        text NOT NULL,
			payload           jsonb,
			created_at        timestamptz NOT NULL DEFAULT now(),
			sent_at           timestamptz);
		CREATE INDEX ON outbox (aggregate_id, aggregate_version)`

	insertSentSQL = `
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, created_at, sent_at)
		SELECT 'order', 'sent', 'placed', '{}', now() - interval '30 days', now()
		FROM generate_series(1, %d)`
)

// keepExports prepends the next block, which exports variables, to each of the remaining ones.
func (r *runbook) keepExports() {
	exports := r.blocks[0].code
	r.blocks = r.blocks[1:]

	for i := range r.blocks {
		r.blocks[i].code = exports + r.blocks[i].code
	}
}

func TestRunbooksForPollerAndUninstallingWork(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const sent, pending = 200, 20

	o := newProductionServers(t, testenv.CopyPostgres(t, nil))
	o.flags = []string{"--columns", "event_id=id,occurred_at=created_at"}
	o.exec(asOwnerSQL, createPollerTableSQL, fmt.Sprintf(insertSentSQL, sent))
	o.insertTx("pending", pending)

	writers := o.startLoad(2)
	writers.waitWritten(1)

	cutOver := o.runbook("guides/migrate-from-a-poller", "Switch to the forwarder")
	cutOver.keepExports()
	cutOver.next()
	cutOver.next()
	o.grantAsDocumented()
	o.updateStream(shortWindow)
	f := cutOver.begin()
	f.WaitLine("streaming", testenv.Timeout)
	cutOver.next()

	// The history must also stay out of the stream after the loss of the slot.
	o.dropSlot()
	writers.waitWritten(1)
	o.run("recover").WaitExit(0, testenv.Timeout)
	writers.waitWritten(1)
	writers.end()
	o.deliverAll()

	// Only the rows of one aggregate are committed in the order of their IDs.
	const selectUnsent = "SELECT 'outbox/' || id FROM outbox WHERE aggregate_id = $1 ORDER BY id"
	got := qualifiedIDs(o.published())
	expectIDs(t, got[:pending], o.query(selectUnsent, "pending"))
	for _, writer := range []string{"w0", "w1"} {
		want := o.query(selectUnsent, writer)
		expectIDs(t, keepOnly(got, want), want)
	}
	o.expectValue(fmt.Sprint(len(got)), "SELECT count(*) FROM outbox WHERE sent_at IS NULL")

	cutOver.next()
	o.expectValue(fmt.Sprint(len(got)), "SELECT count(*) FROM outbox")

	uninstall := o.runbook("guides/change-an-outbox", "Uninstall")
	uninstall.next("OUTBOX_CDC_COLUMNS=" + o.flags[1])
	f.Kill()
	o.expectValue("0", "SELECT count(*) FROM pg_replication_slots WHERE active")
	for range 3 {
		uninstall.next()
	}
	o.expectValue("0", countLeftoversSQL)
}

const countLeftoversSQL = `
	SELECT (SELECT count(*) FROM pg_replication_slots WHERE database = current_database())
	     + (SELECT count(*) FROM pg_publication)
	     + (SELECT count(*) FROM pg_class WHERE relnamespace = 'public'::regnamespace)
	     + (SELECT count(*) FROM pg_proc WHERE pronamespace = 'public'::regnamespace)`

const (
	createDebeziumTableSQL = `
		CREATE TABLE outboxevent (
			id            uuid PRIMARY KEY DEFAULT gen_random_uuid(),
			aggregatetype varchar(255) NOT NULL DEFAULT 'order',
			aggregateid   varchar(255) NOT NULL DEFAULT '1',
			type          varchar(255) NOT NULL DEFAULT 'placed',
			payload       jsonb DEFAULT '{}')`

	insertDebeziumRowSQL = `INSERT INTO outboxevent DEFAULT VALUES RETURNING id::text`
)

func TestRunbooksForDebeziumAndMigrationToolsWork(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, tables := range []string{"TABLE outboxevent", "ALL TABLES"} {
		t.Run(tables, func(t *testing.T) {
			o := newProductionServers(t, testenv.CopyPostgres(t, nil))
			o.renameStream("DEBEZIUM")
			o.slot = "debezium"
			o.table = "public.outboxevent"
			o.flags = []string{"--columns", "debezium", "--publication", "dbz_publication"}

			// The connector has passed the first row. The others wait in its slot.
			o.exec(asOwnerSQL, createDebeziumTableSQL)
			o.exec("CREATE PUBLICATION dbz_publication FOR "+tables, insertDebeziumRowSQL)
			o.exec("SELECT pg_create_logical_replication_slot('debezium', 'pgoutput')")
			kept := o.value(insertDebeziumRowSQL)
			deleted := o.value(insertDebeziumRowSQL)
			o.exec("DELETE FROM outboxevent WHERE id = '" + deleted + "'")

			takeover := o.runbook("guides/migrate-from-debezium", "Take over the slot")
			takeover.keepExports()
			takeover.next()
			o.grantAsDocumented()
			takeover.begin().WaitLine("streaming", testenv.Timeout)

			o.expectStored(kept, deleted, o.value(insertDebeziumRowSQL))
			o.expectRecover(recovered{}, "--no-failover")
		})
	}

	t.Run("migration tools", func(t *testing.T) {
		o := newProductionServers(t, testenv.CopyPostgres(t, nil))
		dir := t.TempDir()

		tools := o.runbook("guides/produce-events", "With a migration tool")
		for i := range tools.blocks {
			tools.blocks[i].code = "cd " + dir + "\n" + tools.blocks[i].code
		}

		owner := *o.outbox
		owner.forwarderDatabaseURL = documentedURL(t, "OWNER_URL", o.databaseURL)

		// Both tools run a file in one transaction. `make test-examples` runs the tools themselves.
		for _, file := range []string{"00042_outbox_cdc.sql", "00042_outbox_cdc.up.sql"} {
			tools.next()

			script, err := os.ReadFile(filepath.Join(dir, file))
			if err != nil {
				t.Fatal(err)
			}
			o.exec(asOwnerSQL, strings.Join([]string{"BEGIN;", string(script), "COMMIT"}, "\n"))
			owner.succeed("migrate", "status")
		}

		tools.next()
		o.grantAsDocumented()
		o.succeed("slot", "create")
		o.deliverAndStop("a", 3)
		o.expectAll()
	})
}
