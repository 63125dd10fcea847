package repair

import (
	"fmt"
	"regexp"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// waitAuditCursor restarts the leader, whose first audit then stores a cursor at the end of the table.
func waitAuditCursor(o *e2e.Outbox, f *e2e.Forwarder) *e2e.Forwarder {
	o.TB.Helper()

	f.Stop()
	f = o.StartStreaming()
	o.ExpectValue("true", "SELECT (audit_cursor IS NOT NULL)::text FROM outbox_cdc.outbox_source")

	return f
}

// The largest internal pages have 10,000 events, or 1,000 receipts.
func TestAuditPruneAndLostSlotRaiseNoIncident(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const (
		rounds      = 3
		oldRows     = 25_000
		skippedRows = 11_000

		ageSQL = `
			UPDATE outbox SET occurred_at = occurred_at - interval '2 hours';
			UPDATE outbox_cdc.outbox_receipt SET stored_at = stored_at - interval '2 hours'`

		// Each receipt of the backfill is split, so that there are more of them than fit into a page.
		splitReceiptsSQL = `
			WITH whole AS (DELETE FROM outbox_cdc.outbox_receipt WHERE state = 'skipped' RETURNING source, event_ids)
			INSERT INTO outbox_cdc.outbox_receipt (source, kind, state, event_ids)
			SELECT source, 'skip', 'skipped', ARRAY[unnest(event_ids)] FROM whole`
	)

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL, "ALTER TABLE outbox ADD occurred_at timestamptz DEFAULT now()"),
		func(o *e2e.Outbox) { o.InsertTx("history", 2500) }, e2e.DefinedWith("--backfill", "none"))
	o.Exec(splitReceiptsSQL)

	var want []string

	for round := range rounds {
		old := fmt.Sprint("old", round)
		skipped := fmt.Sprint("skipped", round)

		o.InsertTx(old, oldRows)
		f := o.StartStreaming()
		o.DeliverAll()
		waitAuditCursor(o, f).Stop()

		o.Exec(ageSQL)
		o.InsertTx(skipped, skippedRows)
		o.DropSlot()
		want = slices.Concat(want, o.IDsOf(old), o.IDsOf(skipped))

		// The leader replaces the slot, and then begins its full audit and its prune together. A second prune and
		// a second comparison run alongside them.
		f = o.Start("--retention", "1h")
		prune := o.Run("prune", "--retention", "1h")
		comparison := o.Run("recover", "--dry-run")

		prune.WaitExit(e2e.ExitOK, 4*testenv.Timeout)
		comparison.Wait(4 * testenv.Timeout)

		o.DeliverAll()
		o.ExpectValue(fmt.Sprint(skippedRows), "SELECT count(*)::text FROM outbox")
		o.WaitVerdict("delivering", e2e.ExitOK)

		f.Stop()
		e2e.ExpectNoOutput(t, f.Program, regexp.MustCompile(`"code":"(incident|gap)"`))
	}

	e2e.ExpectIDs(t, o.PublishedIDs(), want)
}

// A partition is detached until its receipts have been deleted, and then attached again.
func TestRestartReportsAReattachedPartition(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const createTableSQL = `
		CREATE TABLE outbox (
			id bigserial, event_id uuid NOT NULL DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text,
			aggregate_version bigint, event_type text, payload jsonb, PRIMARY KEY (event_id, id)
		) PARTITION BY RANGE (id);
		CREATE INDEX ON outbox (id);
		CREATE TABLE old PARTITION OF outbox FOR VALUES FROM (1) TO (101);
		CREATE TABLE rest PARTITION OF outbox DEFAULT`

	server := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t), e2e.WithTable(createTableSQL))
	o.UpdateStream(e2e.ShortWindow)
	o.DeliverAndStop("old", 100)

	o.InsertTx("rest", 10_000)
	f := o.StartStreaming()
	o.DeliverAll()

	o.Exec(e2e.KeepRowsAnHourSQL, "ALTER TABLE outbox DETACH PARTITION old")
	waitAuditCursor(o, f)
	o.ExpectValue("10000", "SELECT sum(events)::text FROM outbox_cdc.outbox_receipt")
	o.Exec("ALTER TABLE outbox ATTACH PARTITION old FOR VALUES FROM (1) TO (101)")

	// The checkpoint saves a position of the slot that the leader has not recorded.
	o.WaitSlotReaches(e2e.WriteUnrelatedWAL(t, o.DatabaseURL), testenv.Timeout)
	o.WaitSlotNeedsNoOlderWAL()
	e2e.StopServer(t, server, devstack.StopFast)
	e2e.StartServer(t, server)

	if report := o.WaitVerdict("missing", e2e.ExitOperator); report.GapEvents != 100 {
		t.Errorf("the gap has %d rows, want 100", report.GapEvents)
	}

	o.ExpectAll()
}
