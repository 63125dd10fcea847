package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/testenv"
)

func (o *outbox) prune(code int, flags ...string) string {
	o.tb.Helper()
	p := o.run(append([]string{"prune", "--retention", "1ms", "--json"}, flags...)...)
	p.WaitExit(code, testenv.Deadline)
	return strings.Join(strings.Fields(p.Stdout()), "")
}

// expectValue waits until a query returns a value.
func (o *outbox) expectValue(want, sql string) {
	o.tb.Helper()
	testenv.Eventually(o.tb, testenv.Deadline, func() error {
		if got := o.value(sql); got != want {
			return fmt.Errorf("%s: %s, want %s", sql, got, want)
		}
		return nil
	})
}

func TestPruneDeletesOnlyWhatIsDelivered(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.insertTx("a", 5)
	if got := o.prune(0, "--dry-run"); got != `{"deleted":5,"archived":0}` {
		t.Errorf("dry run: %s", got)
	}
	if got := o.prune(0, "--archive-to", "archive"); got != `{"deleted":5,"archived":5}` {
		t.Errorf("with an archive: %s", got)
	}
	o.expectValue("5", "SELECT count(*)::text FROM archive")
	o.waitStored(5)
	o.insertTx("delivered", 25_000)
	o.insertEvent("dead", "1", "elsewhere")
	o.waitConfirmed()
	f.stop()
	o.insertTx("waiting", 3)
	o.prune(0)
	o.expectValue("dead waiting waiting waiting", "SELECT string_agg(aggregate_id, ' ' ORDER BY id) FROM outbox")
}

func TestPruneDropsWholePartitions(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t), withTable(
		`CREATE TABLE outbox (event_id uuid DEFAULT gen_random_uuid(), aggregate_type text, event_type text, payload jsonb, occurred_at timestamptz) PARTITION BY RANGE (occurred_at)`,
		"CREATE TABLE old PARTITION OF outbox FOR VALUES FROM (MINVALUE) TO ('2026-01-01')",
		"CREATE TABLE current PARTITION OF outbox FOR VALUES FROM ('2026-01-03') TO ('9000-01-01')", // inserts still need it
		"CREATE TABLE rest PARTITION OF outbox DEFAULT"))
	o.startStreaming()
	o.exec("INSERT INTO outbox (aggregate_type, event_type, payload, occurred_at) SELECT 'a', 'x', '1', at::timestamptz FROM unnest('{2025-01-01,2025-06-01,2026-01-02,2026-01-04}'::text[]) at")
	if got := o.prune(0, "--archive-to", "archive"); got != `{"deleted":3,"archived":3}` {
		t.Errorf("%s", got)
	}
	o.waitStored(4)
	o.expectValue("current,rest", "SELECT string_agg(relid::regclass::text, ',') FROM pg_partition_tree('outbox') WHERE isleaf")
}

func TestStartDeletesWhatItsRetentionAllows(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.insertTx("a", 5)
	o.startStreaming("--retention", "1ms")
	o.expectValue("0", "SELECT count(*)::text FROM outbox")
	o.waitStored(5)
}

func TestRowsFromBeforeSetupStayUntilRecovered(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t), withTable(`CREATE TABLE outbox AS SELECT unnest(ARRAY[E'a\nb', 'c ', 'd%20e']) AS event_id,
		'a' AS aggregate_type, '1' AS aggregate_id, 'x' AS event_type, '' AS payload, now() - interval '2 hours' AS occurred_at`))
	o.startStreaming()
	o.run("status").WaitExit(0, testenv.Deadline)
	o.run("recover", "--since", "1h").WaitExit(0, testenv.Deadline)
	o.prune(3, "--source", "another")
	for _, want := range []int{3, 0} {
		if got := documentOf[recovered](o, 0, "recover"); got.Queued != want {
			t.Errorf("recover queued %d, want %d", got.Queued, want)
		}
	}
	if got := documentOf[replayed](o, 0, "replay", "--aggregate", "a/"); got.Selected != 0 {
		t.Errorf("an empty aggregate id selects %d rows", got.Selected)
	}
	o.prune(0)
	o.expectValue("0", "SELECT count(*)::text FROM outbox")
}

func TestRowCommittedDuringSetupIsNotPruned(t *testing.T) {
	t.Parallel()
	o, _ := newDocumentedOutbox(t) // a cluster of its own: the open transaction holds up every new slot
	o.dropSlot()
	writer := o.connect()
	if _, err := writer.Exec(t.Context(), "BEGIN; SELECT outbox_append('order', '1', 'placed', '{}')"); err != nil {
		t.Fatal(err)
	}
	setup := o.run("setup")
	o.expectValue("1", "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'transactionid'")
	if _, err := writer.Exec(t.Context(), "COMMIT"); err != nil {
		t.Fatal(err)
	}
	setup.WaitExit(0, testenv.Deadline)
	o.startStreaming()
	o.prune(3)
}
