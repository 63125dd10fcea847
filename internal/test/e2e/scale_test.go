package e2e

import (
	"fmt"
	"regexp"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// waitAuditCursor restarts the leader, whose first audit then stores a cursor at the end of the table.
func (o *outbox) waitAuditCursor(f *forwarder) *forwarder {
	o.tb.Helper()

	f.stop()
	f = o.startStreaming()
	o.expectValue("true", "SELECT (audit_cursor IS NOT NULL)::text FROM outbox_cdc.outbox_source")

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

	o := newOutbox(t, testenv.SharedNATS(t), withTable(createSerialTableSQL, "ALTER TABLE outbox ADD occurred_at timestamptz DEFAULT now()"),
		func(o *outbox) { o.insertTx("history", 2500) }, definedWith("--backfill", "none"))
	o.exec(splitReceiptsSQL)

	var want []string

	for round := range rounds {
		old := fmt.Sprint("old", round)
		skipped := fmt.Sprint("skipped", round)

		o.insertTx(old, oldRows)
		f := o.startStreaming()
		o.deliverAll()
		o.waitAuditCursor(f).stop()

		o.exec(ageSQL)
		o.insertTx(skipped, skippedRows)
		o.dropSlot()
		want = slices.Concat(want, o.idsOf(old), o.idsOf(skipped))

		// The leader replaces the slot, and then begins its full audit and its prune together. A second prune and
		// a second comparison run alongside them.
		f = o.start("--retention", "1h")
		prune := o.run("prune", "--retention", "1h")
		comparison := o.run("recover", "--dry-run")

		prune.WaitExit(exitOK, 4*testenv.Timeout)
		comparison.Wait(4 * testenv.Timeout)

		o.deliverAll()
		o.expectValue(fmt.Sprint(skippedRows), "SELECT count(*)::text FROM outbox")
		o.waitVerdict("delivering", exitOK)

		f.stop()
		expectNoOutput(t, f.Program, regexp.MustCompile(`"code":"(incident|gap)"`))
	}

	expectIDs(t, o.publishedIDs(), want)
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
	o := newOutboxOn(t, server, testenv.SharedNATS(t), withTable(createTableSQL))
	o.updateStream(shortWindow)
	o.deliverAndStop("old", 100)

	o.insertTx("rest", 10_000)
	f := o.startStreaming()
	o.deliverAll()

	o.exec(keepRowsAnHourSQL, "ALTER TABLE outbox DETACH PARTITION old")
	o.waitAuditCursor(f)
	o.expectValue("10000", "SELECT sum(events)::text FROM outbox_cdc.outbox_receipt")
	o.exec("ALTER TABLE outbox ATTACH PARTITION old FOR VALUES FROM (1) TO (101)")

	// The checkpoint saves a position of the slot that the leader has not recorded.
	o.waitSlotReaches(writeUnrelatedWAL(t, o.databaseURL), testenv.Timeout)
	o.waitSlotNeedsNoOlderWAL()
	stopServer(t, server, devstack.StopFast)
	startServer(t, server)

	if report := o.waitVerdict("missing", exitOperator); report.GapEvents != 100 {
		t.Errorf("the gap has %d rows, want 100", report.GapEvents)
	}

	o.expectAll()
}
