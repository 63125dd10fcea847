package bench

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

const pruneCost metric = "µs/row"

const (
	// A table has the rows of 30 days, of which a run deletes the first 20.
	tableDays, prunedDays = 30, 20

	eventsPerReceipt = 100
)

// BenchmarkPrune compares what prune costs per row in a large and a small table. The messages have aged
// out of the stream, so the figures leave out the time to read them, which does not depend on the table.
func BenchmarkPrune(b *testing.B) {
	for _, layout := range []struct{ name, prepareSQL string }{
		{name: "plain"},
		{name: "30-partitions", prepareSQL: partitionTableSQL},
	} {
		b.Run(layout.name, func(b *testing.B) {
			small := measurePrune(b, scaled(b, 500_000), layout.prepareSQL)
			large := measurePrune(b, scaled(b, 4_000_000), layout.prepareSQL)

			enforce(b, []series{large, small}, target{pruneCost, percentOf, atMost, 150})
		})
	}
}

const (
	// partitionTableSQL replaces the table with one that has a partition for each of the last 30 days.
	partitionTableSQL = `
		ALTER TABLE outbox RENAME TO unpartitioned;
		CREATE TABLE outbox (LIKE unpartitioned INCLUDING DEFAULTS, UNIQUE (event_id, occurred_at)) PARTITION BY RANGE (occurred_at);
		CREATE INDEX ON outbox (occurred_at);
		CREATE TABLE outbox_rest PARTITION OF outbox DEFAULT;

		DO $$ BEGIN
			FOR day IN 1..30 LOOP
				EXECUTE format('CREATE TABLE outbox_%s PARTITION OF outbox FOR VALUES FROM (%L) TO (%L)',
				               day, now() - (31 - day) * interval '24 h', now() - (30 - day) * interval '24 h');
			END LOOP;
		END $$;

		ALTER PUBLICATION outbox SET TABLE outbox;
		ALTER PUBLICATION outbox SET (publish_via_partition_root = true)`

	// seededEventsSQL describes $1 events, $2 per day. Their IDs ascend, as version 7 UUIDs do.
	seededEventsSQL = `
		SELECT n, (lpad(to_hex(n), 12, '0') || left(md5(n::text), 20))::uuid AS event_id,
		       now() - (29.5 - (n - 1) / $2::int) * interval '24 h' AS occurred_at
		FROM generate_series(1, $1::int) n`

	seedRowsSQL = `
		INSERT INTO outbox (id, event_id, aggregate_type, aggregate_id, event_type, payload, occurred_at) OVERRIDING SYSTEM VALUE
		SELECT n, event_id, 'order', lpad(n::text, 9), 'placed', '{}', occurred_at
		FROM (` + seededEventsSQL + `) event`

	// Each receipt names $3 events, whose sequences are their numbers.
	seedReceiptsSQL = `
		INSERT INTO outbox_cdc.outbox_receipt (source, state, number, event_ids, first_seq, last_seq, stored_at, stream_created_at)
		SELECT 'outbox', 'stored', (n - 1) / $3::int + 1, array_agg(event_id::text), min(n), max(n), max(occurred_at), $4
		FROM (` + seededEventsSQL + `) event
		GROUP BY 3
		ORDER BY 3`
)

func measurePrune(b *testing.B, rows int, prepareSQL string) series {
	rowsPerDay := eventsPerReceipt * (rows/tableDays/eventsPerReceipt + 1)
	rows = tableDays * rowsPerDay

	r := newFixture(b, newBacklogs(b), condition{}).newRun(forwarder)

	// No slot is read here, and none may retain the WAL of the rows.
	r.db.exec(b, "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots")

	if prepareSQL != "" {
		r.db.exec(b, prepareSQL)
	}

	r.db.exec(b, "TRUNCATE outbox_cdc.outbox_receipt")
	r.db.exec(b, seedRowsSQL, rows, rowsPerDay)
	r.db.exec(b, seedReceiptsSQL, rows, rowsPerDay, eventsPerReceipt, r.stream.CachedInfo().Created)
	must(b, r.stream.Purge(b.Context(), jetstream.WithPurgeSequence(uint64(rows+1))))

	r.db.exec(b, "VACUUM ANALYZE") // Stands in for autovacuum.
	r.db.checkpoint(b)

	retention := (tableDays - prunedDays) * 24 * time.Hour
	deleted := prunedDays * rowsPerDay

	startedAt := time.Now()
	prune := r.command("prune", "--retention", retention.String())
	prune.WaitExit(0, stepTimeout)
	elapsed := time.Since(startedAt)

	if want := fmt.Sprintf("deleted %d rows", deleted); !strings.Contains(prune.Stdout(), want) {
		b.Fatalf("prune has printed %q, want %q", prune.Stdout(), want)
	}

	return series{fmt.Sprintf("%d rows", rows), []figures{{pruneCost: float64(elapsed.Microseconds()) / float64(deleted)}}}
}
