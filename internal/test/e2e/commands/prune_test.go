package commands

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestPruneDeletesOnlyWhatIsDelivered(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	o.InsertTx("a", 5)
	o.DeliverAll()

	o.ExpectPrune(e2e.Pruned{Deleted: 5}, "--dry-run")
	o.Update("--archive-to", "archive")
	o.ExpectPrune(e2e.Pruned{Deleted: 5, Archived: 5})
	o.ExpectValue("5", "SELECT count(*)::text FROM archive")
	o.Update("--archive-to", "")
	o.WaitStored(5)

	// The rows of dead letters and of pending events must be kept.
	o.InsertTx("delivered", 25_000)
	o.InsertEvent("dead", "1", "elsewhere")
	o.WaitConfirmed()
	f.Stop()
	o.InsertTx("waiting", 3)

	o.ExpectPrune(e2e.Pruned{Deleted: 25_000})
	o.ExpectValue("dead waiting waiting waiting", "SELECT string_agg(aggregate_id, ' ' ORDER BY id) FROM outbox")
}

func TestPruneDropsWholePartitions(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const createTable = `
		CREATE TABLE outbox (
			event_id       uuid DEFAULT gen_random_uuid(),
			aggregate_type text,
			event_type     text,
			payload        jsonb,
			occurred_at    timestamptz,
			UNIQUE (event_id, occurred_at)
		) PARTITION BY RANGE (occurred_at);

		CREATE TABLE old PARTITION OF outbox FOR VALUES FROM (MINVALUE) TO ('2026-01-01');
		CREATE TABLE current PARTITION OF outbox FOR VALUES FROM ('2026-01-03') TO ('9000-01-01');
		CREATE TABLE rest PARTITION OF outbox DEFAULT`
	const insertEvents = `
		INSERT INTO outbox (aggregate_type, event_type, payload, occurred_at)
		SELECT 'a', 'x', '1', unnest('{2025-01-01,2025-06-01,2026-01-02,2026-01-04}'::timestamptz[])`
	const selectPartitions = "SELECT string_agg(relid::regclass::text, ',') FROM pg_partition_tree('outbox') WHERE isleaf"

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(createTable))
	o.StartStreaming()
	o.Exec(insertEvents)
	o.DeliverAll()

	o.Update("--archive-to", "archive")
	o.ExpectPrune(e2e.Pruned{Deleted: 3, Archived: 3})
	o.WaitStored(4)

	// Future inserts still need these partitions.
	o.ExpectValue("current,rest", selectPartitions)
}

func TestStartPrunesRowsPastTheirRetention(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.InsertTx("a", 5)

	o.StartStreaming("--retention", "1ms")
	o.ExpectValue("0", "SELECT count(*)::text FROM outbox")
	o.WaitStored(5)
}

func TestRowsFromBeforeTheSlotStayUntilRecovered(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const createTable = `
		CREATE TABLE outbox (
			event_id text UNIQUE, aggregate_type text, aggregate_id text, event_type text, payload text, occurred_at timestamptz
		)`
	const insertRows = `
		INSERT INTO outbox
		SELECT unnest(ARRAY[E'a\nb', 'c ', 'd%20e']), 'a', '1', 'x', '', now() - interval '2 hours'`

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(createTable))
	o.DropSlot()
	o.Exec(insertRows)
	o.CreateSlot()

	o.StartStreaming("--recover=false")
	o.WaitVerdict("missing", 3)
	o.ExpectPrune(e2e.Pruned{})

	o.ExpectRecover(e2e.Recovered{Queued: 3})
	o.ExpectRecover(e2e.Recovered{})
	o.DeliverAll()

	if got := e2e.DocumentOf[e2e.Replayed](o, e2e.ExitOK, "replay", "--aggregate", "a/"); got.Selected != 0 {
		t.Errorf("an empty aggregate id selects %d rows", got.Selected)
	}

	o.Prune(0)
	o.ExpectValue("0", "SELECT count(*)::text FROM outbox")
}

func TestRowCommittedDuringSetupIsNotPruned(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// On the shared server, the open transaction would block other tests from creating slots.
	o := e2e.NewDocumentedOutbox(t)
	o.DropSlot()
	writer := o.Connect()
	e2e.ExecInSession(t, writer, "BEGIN; SELECT outbox_append('order', '1', 'placed', '{}')")

	// Commit while slot creation is waiting for the transaction.
	setup := o.Run("setup")
	o.ExpectValue("1", "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'transactionid'")
	e2e.ExecInSession(t, writer, "COMMIT")
	setup.WaitExit(0, testenv.Timeout)

	o.ExpectPrune(e2e.Pruned{})

	o.StartStreaming()
	o.DeliverAll()
	o.ExpectAll()
	o.ExpectPrune(e2e.Pruned{Deleted: 1})
}

func TestArchiveColumnsAreMatchedByName(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Exec(`
		CREATE TABLE archive AS
		SELECT id, event_id, aggregate_id, aggregate_type, aggregate_version, event_type,
		       event_version, topic, payload, headers, traceparent, occurred_at
		FROM outbox`)
	o.DeliverAndStop("42", 1)

	o.Update("--archive-to", "archive")
	o.ExpectPrune(e2e.Pruned{Deleted: 1, Archived: 1})
	o.ExpectValue("order/42", "SELECT aggregate_type || '/' || aggregate_id FROM archive")
}
