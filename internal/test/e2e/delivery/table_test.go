package delivery

import (
	"fmt"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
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

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(createTables), func(o *e2e.Outbox) {
		o.Table = `"Billing-EU"."Order.Outbox"`
		o.Flags = []string{"--publication", "Billing-Pub", "--columns", "event_id=user,aggregate_type=order,payload=Payload"}
	})
	o.StartStreaming()

	o.Exec(`INSERT INTO billing.outbox VALUES (1, gen_random_uuid(), 'x', 'x', 'decoy')`)
	o.Exec(`INSERT INTO "Billing-EU"."Order.Outbox" ("order", event_type, "Payload") VALUES ('a', 'placed', 'right')`)

	o.ExpectStored(o.Query(`SELECT "user"::text FROM "Billing-EU"."Order.Outbox"`)...)
	if body := string(o.Published()[0].Data); !strings.Contains(body, `"payload":"right"`) {
		t.Errorf("wrong payload in %s", body)
	}
}

func TestUnqualifiedTableIsResolvedThroughSearchPath(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), func(o *e2e.Outbox) {
		o.Table = "outbox"
		o.Exec("CREATE SCHEMA tenant")
		o.SetDatabase("search_path", "tenant")
	})
	o.StartStreaming()

	o.InsertEvent("a", "1")
	o.ExpectStored(o.Query("SELECT event_id::text FROM tenant.outbox")...)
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

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(createTable))

	// The events that were written before the fix name their partition.
	o.Exec(fmt.Sprintf("ALTER PUBLICATION %s SET (publish_via_partition_root = false)", o.Slot))
	first := o.Value(insertOnDay, "2026-01-01")
	o.Start().ExpectFailed("publishes the partitions", "SET (publish_via_partition_root = true)")

	o.Exec(fmt.Sprintf("ALTER PUBLICATION %s SET (publish_via_partition_root = true)", o.Slot))
	f := o.StartStreaming()

	o.Exec("CREATE TABLE outbox_2 PARTITION OF outbox FOR VALUES FROM ('2026-01-02') TO ('2026-01-03')")
	second := o.Value(insertOnDay, "2026-01-02")
	o.WaitConfirmed()
	f.Stop()

	third := o.Value(insertOnDay, "2026-01-01")
	o.Exec("ALTER TABLE outbox DETACH PARTITION outbox_1", "DROP TABLE outbox_1")
	fourth := o.Value(insertOnDay, "2026-01-02")

	o.StartStreaming()
	o.ExpectStored(first, second, third, fourth)
}

// This is the procedure that the documentation gives for a publication of all tables.
func TestTableRebuiltInTwoStepsRepeatsNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t),
		e2e.WithTable("CREATE PUBLICATION everything FOR ALL TABLES"), e2e.DefinedWith("--publication", "everything"))
	o.UpdateStream(e2e.ShortWindow)

	f := o.StartStreaming()
	o.Insert("history", 5)

	o.Exec("CREATE TABLE rebuilt (LIKE outbox INCLUDING ALL)", "INSERT INTO rebuilt OVERRIDING SYSTEM VALUE SELECT * FROM outbox")
	o.DeliverAll()
	f.Stop()

	// The backlog of the dropped table has the outbox's name.
	o.Insert("backlog", 2)
	want := o.Rows()
	o.Exec("DROP TABLE outbox", "ALTER TABLE rebuilt RENAME TO outbox")

	// Its rows were not copied, but the slot has their events. The rows that were delivered before the change exist.
	o.StartStreaming()
	o.ExpectUndamaged()
	e2e.ExpectIDs(t, o.PublishedIDs(), want)
}
