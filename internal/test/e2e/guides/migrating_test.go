package guides

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// The poller's table also has the columns that StartLoad writes.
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
func keepExports(r *e2e.Runbook) {
	exports := r.Blocks[0].Code
	r.Blocks = r.Blocks[1:]

	for i := range r.Blocks {
		r.Blocks[i].Code = exports + r.Blocks[i].Code
	}
}

func TestRunbooksForPollerAndUninstallingWork(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const sent, pending = 200, 20

	o := e2e.NewProductionServers(t, testenv.CopyPostgres(t, nil))
	o.Flags = []string{"--columns", "event_id=id,occurred_at=created_at"}
	o.Exec(e2e.AsOwnerSQL, createPollerTableSQL, fmt.Sprintf(insertSentSQL, sent))
	o.InsertTx("pending", pending)

	writers := o.StartLoad(2)
	writers.WaitWritten(1)

	cutOver := o.Runbook("guides/migrate-from-a-poller", "Switch to the forwarder")
	keepExports(cutOver)
	cutOver.Next()
	cutOver.Next()
	o.GrantAsDocumented()
	o.UpdateStream(e2e.ShortWindow)
	f := cutOver.Begin()
	f.WaitLine("streaming", testenv.Timeout)
	cutOver.Next()

	// The history must also stay out of the stream after the loss of the slot.
	o.DropSlot()
	writers.WaitWritten(1)
	o.Run("recover").WaitExit(0, testenv.Timeout)
	writers.WaitWritten(1)
	writers.End()
	o.DeliverAll()

	// Only the rows of one aggregate are committed in the order of their IDs.
	const selectUnsent = "SELECT 'outbox/' || id FROM outbox WHERE aggregate_id = $1 ORDER BY id"
	got := e2e.QualifiedIDs(o.Published())
	e2e.ExpectIDs(t, got[:pending], o.Query(selectUnsent, "pending"))
	for _, writer := range []string{"w0", "w1"} {
		want := o.Query(selectUnsent, writer)
		e2e.ExpectIDs(t, e2e.KeepOnly(got, want), want)
	}
	o.ExpectValue(fmt.Sprint(len(got)), "SELECT count(*) FROM outbox WHERE sent_at IS NULL")

	cutOver.Next()
	o.ExpectValue(fmt.Sprint(len(got)), "SELECT count(*) FROM outbox")

	uninstall := o.Runbook("guides/change-an-outbox", "Uninstall")
	uninstall.Next("OUTBOX_CDC_COLUMNS=" + o.Flags[1])
	f.Kill()
	o.ExpectValue("0", "SELECT count(*) FROM pg_replication_slots WHERE active")
	for range 3 {
		uninstall.Next()
	}
	o.ExpectValue("0", countLeftoversSQL)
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
			o := e2e.NewProductionServers(t, testenv.CopyPostgres(t, nil))
			o.RenameStream("DEBEZIUM")
			o.Slot = "debezium"
			o.Table = "public.outboxevent"
			o.Flags = []string{"--columns", "debezium", "--publication", "dbz_publication"}

			// The connector has passed the first row. The others wait in its slot.
			o.Exec(e2e.AsOwnerSQL, createDebeziumTableSQL)
			o.Exec("CREATE PUBLICATION dbz_publication FOR "+tables, insertDebeziumRowSQL)
			o.Exec("SELECT pg_create_logical_replication_slot('debezium', 'pgoutput')")
			kept := o.Value(insertDebeziumRowSQL)
			deleted := o.Value(insertDebeziumRowSQL)
			o.Exec("DELETE FROM outboxevent WHERE id = '" + deleted + "'")

			takeover := o.Runbook("guides/migrate-from-debezium", "Take over the slot")
			keepExports(takeover)
			takeover.Next()
			o.GrantAsDocumented()
			takeover.Begin().WaitLine("streaming", testenv.Timeout)

			o.ExpectStored(kept, deleted, o.Value(insertDebeziumRowSQL))
			o.ExpectRecover(e2e.Recovered{}, "--no-failover")
		})
	}

	t.Run("migration tools", func(t *testing.T) {
		o := e2e.NewProductionServers(t, testenv.CopyPostgres(t, nil))
		dir := t.TempDir()

		tools := o.Runbook("guides/produce-events", "With a migration tool")
		for i := range tools.Blocks {
			tools.Blocks[i].Code = "cd " + dir + "\n" + tools.Blocks[i].Code
		}

		owner := *o.Outbox
		owner.ForwarderDatabaseURL = e2e.DocumentedURL(t, "OWNER_URL", o.DatabaseURL)

		// Both tools run a file in one transaction. `make test-examples` runs the tools themselves.
		for _, file := range []string{"00042_outbox_cdc.sql", "00042_outbox_cdc.up.sql"} {
			tools.Next()

			script, err := os.ReadFile(filepath.Join(dir, file))
			if err != nil {
				t.Fatal(err)
			}
			o.Exec(e2e.AsOwnerSQL, strings.Join([]string{"BEGIN;", string(script), "COMMIT"}, "\n"))
			owner.Succeed("migrate", "status")
		}

		tools.Next()
		o.GrantAsDocumented()
		o.Succeed("slot", "create")
		o.DeliverAndStop("a", 3)
		o.ExpectAll()
	})
}
