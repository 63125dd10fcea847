package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestIdentifiersAreNeitherFoldedNorSplit(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const createTables = `
		CREATE SCHEMA billing;
		CREATE TABLE billing.outbox (id bigserial, event_id uuid UNIQUE, aggregate_type text, event_type text, payload text);

		CREATE SCHEMA "Billing-EU";
		CREATE TABLE "Billing-EU"."Order.Outbox" (
			id         bigserial,
			"user"     uuid DEFAULT gen_random_uuid() UNIQUE,
			"order"    text,
			event_type text,
			"Payload"  text
		)`

	o := newOutbox(t, testenv.SharedNATS(t), withTable(createTables), func(o *outbox) {
		o.table = `"Billing-EU"."Order.Outbox"`
		o.flags = []string{"--publication", "Billing-Pub", "--columns", "event_id=user,aggregate_type=order,payload=Payload"}
	})
	o.startStreaming()

	o.exec(`INSERT INTO billing.outbox VALUES (1, gen_random_uuid(), 'x', 'x', 'decoy')`)
	o.exec(`INSERT INTO "Billing-EU"."Order.Outbox" ("order", event_type, "Payload") VALUES ('a', 'placed', 'right')`)

	o.expectStored(o.query(`SELECT "user"::text FROM "Billing-EU"."Order.Outbox"`)...)
	if body := string(o.published()[0].Data); !strings.Contains(body, `"payload":"right"`) {
		t.Errorf("wrong payload in %s", body)
	}
}

func TestUnqualifiedTableIsResolvedThroughSearchPath(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), func(o *outbox) {
		o.table = "outbox"
		o.exec("CREATE SCHEMA tenant")
		o.setDatabase("search_path", "tenant")
	})
	o.startStreaming()

	o.insertEvent("a", "1")
	o.expectStored(o.query("SELECT event_id::text FROM tenant.outbox")...)
}

func TestPartitionsAreForwardedAsOneOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const createTable = `
		CREATE TABLE outbox (
			id             bigserial,
			day            date,
			event_id       uuid DEFAULT gen_random_uuid(),
			aggregate_type text,
			aggregate_id   text,
			event_type     text,
			payload        jsonb,
			UNIQUE (event_id, day)
		) PARTITION BY RANGE (day);

		CREATE TABLE outbox_1 PARTITION OF outbox FOR VALUES FROM ('2026-01-01') TO ('2026-01-02')`
	const insertOnDay = `
		INSERT INTO outbox (day, aggregate_type, aggregate_id, event_type)
		VALUES ($1::text::date, 'order', 'a', 'placed')
		RETURNING event_id::text`

	o := newOutbox(t, testenv.SharedNATS(t), withTable(createTable))

	// The events that were written before the fix name their partition.
	o.exec(fmt.Sprintf("ALTER PUBLICATION %s SET (publish_via_partition_root = false)", o.slot))
	first := o.value(insertOnDay, "2026-01-01")
	o.start().expectFailed("publishes the partitions", "SET (publish_via_partition_root = true)")

	o.exec(fmt.Sprintf("ALTER PUBLICATION %s SET (publish_via_partition_root = true)", o.slot))
	f := o.startStreaming()

	o.exec("CREATE TABLE outbox_2 PARTITION OF outbox FOR VALUES FROM ('2026-01-02') TO ('2026-01-03')")
	second := o.value(insertOnDay, "2026-01-02")
	o.waitConfirmed()
	f.stop()

	third := o.value(insertOnDay, "2026-01-01")
	o.exec("ALTER TABLE outbox DETACH PARTITION outbox_1", "DROP TABLE outbox_1")
	fourth := o.value(insertOnDay, "2026-01-02")

	o.startStreaming()
	o.expectStored(first, second, third, fourth)
}

// This is the procedure that the documentation gives for a publication of all tables.
func TestTableRebuiltInTwoStepsRepeatsNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t),
		withTable("CREATE PUBLICATION everything FOR ALL TABLES"), definedWith("--publication", "everything"))
	o.updateStream(shortWindow)

	f := o.startStreaming()
	o.insert("history", 5)

	o.exec("CREATE TABLE rebuilt (LIKE outbox INCLUDING ALL)", "INSERT INTO rebuilt OVERRIDING SYSTEM VALUE SELECT * FROM outbox")
	o.deliverAll()
	f.stop()

	// The backlog of the dropped table has the outbox's name.
	o.insert("backlog", 2)
	want := o.rows()
	o.exec("DROP TABLE outbox", "ALTER TABLE rebuilt RENAME TO outbox")

	// Its rows were not copied, but the slot has their events. The rows that were delivered before the change exist.
	o.startStreaming()
	o.expectUndamaged()
	expectIDs(t, o.publishedIDs(), want)
}
