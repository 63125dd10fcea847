package reconcile

import (
	"strings"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/test/outboxtest"
)

// expectAudit runs a pass, and checks how many rows it has examined and how many form a gap.
func expectAudit(t *testing.T, f *outboxtest.Fixture, auditor *Auditor, rows, gap int64) {
	t.Helper()

	result, err := auditor.Run(f.Context(), f.Connect(), f.Outbox)
	if err != nil {
		t.Fatal(err)
	}
	if result.Rows != rows || result.GapEvents != gap {
		t.Errorf("audit: %+v, want %d rows and a gap of %d", result, rows, gap)
	}

	state, err := receipt.NewLedger(f.Conn, f.Outbox).SourceState(f.Context())
	if err != nil || state.GapEvents != gap {
		t.Errorf("stored state: %+v, %v, want a gap of %d", state, err, gap)
	}
}

func TestAuditChecksOnlyRowsAfterItsCursor(t *testing.T) {
	t.Parallel()

	const byTime = `
		CREATE TABLE outbox (
			event_id uuid DEFAULT gen_random_uuid() UNIQUE, aggregate_type text, aggregate_id text, event_type text,
			payload jsonb, occurred_at timestamptz DEFAULT now() - interval '1 hour');
		CREATE INDEX ON outbox (occurred_at)`

	for name, createTable := range map[string]string{"identity": "", "timestamp": byTime} {
		t.Run(name, func(t *testing.T) {
			f := outboxtest.New(t, outboxtest.Options{CreateTable: createTable})
			f.Insert(minCursorAdvance)
			f.Deliver()
			expectAudit(t, f, new(Auditor), minCursorAdvance, 0)

			f.Insert(3)
			f.AdvanceSlot()

			// These are still in the slot, and so not part of the gap.
			f.Insert(2)
			expectAudit(t, f, new(Auditor), 5, 3)
		})
	}
}

func TestLocalTimestampIsNotAnAuditCursor(t *testing.T) {
	t.Parallel()

	const createTable = `
		CREATE TABLE outbox (
			event_id uuid UNIQUE, aggregate_type text, event_type text, payload jsonb, created_at timestamp DEFAULT now());
		CREATE INDEX ON outbox (created_at)`

	f := outboxtest.New(t, outboxtest.Options{CreateTable: createTable})

	c, err := newComparison(f.Context(), f.Connect(), f.Outbox, new(progress.Reporter))
	if err != nil {
		t.Fatal(err)
	}

	if key := c.table.AuditKey(); key != nil {
		t.Errorf("the audit uses %s", key.Identifier)
	}
}

func TestRowsAfterTheCursorAreFoundByIndex(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	f.Insert(2)
	f.Deliver()

	c, err := newComparison(f.Context(), f.Connect(), f.Outbox, new(progress.Reporter))
	if err != nil {
		t.Fatal(err)
	}

	// The pass configures the session in which the statements are explained.
	cursor := &receipt.AuditCursor{Column: "id", Key: "1"}
	if _, err := c.findGap(f.Context(), cursor, slotAccess{}); err != nil {
		t.Fatal(err)
	}
	if err := c.createWorkTables(f.Context()); err != nil {
		t.Fatal(err)
	}

	scope, err := c.scopeAfter(f.Context(), cursor)
	if err != nil {
		t.Fatal(err)
	}

	for statement, scans := range map[string]int{scope.countSQL: 2, scope.selectSQL: 1} {
		var plan string
		if err := c.conn.QueryRow(f.Context(), "EXPLAIN (FORMAT YAML) "+statement, scope.args...).Scan(&plan); err != nil {
			t.Fatal(err)
		}

		if strings.Count(plan, `Index Cond: "(id > `) != scans {
			t.Errorf("want %d index scans that start at the cursor:\n%s", scans, plan)
		}
	}
}

func TestAuditCursorWaitsForOpenTransactions(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	auditor := new(Auditor)

	writer := f.Connect()
	if _, err := writer.Exec(t.Context(), "BEGIN; "+outboxtest.InsertSQL(1)); err != nil {
		t.Fatal(err)
	}

	f.Insert(minCursorAdvance)
	f.Deliver()
	expectAudit(t, f, auditor, minCursorAdvance, 0)

	if _, err := writer.Exec(t.Context(), "COMMIT"); err != nil {
		t.Fatal(err)
	}

	f.AdvanceSlot()
	expectAudit(t, f, auditor, minCursorAdvance+1, 1)
}

func TestAuditCursorNeverPassesABacklog(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	f.Insert(minCursorAdvance)
	expectAudit(t, f, new(Auditor), minCursorAdvance, 0)

	f.AdvanceSlot()
	expectAudit(t, f, new(Auditor), minCursorAdvance, minCursorAdvance)
}

func TestFullAuditFindsRowsBelowTheCursor(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	auditor := new(Auditor)

	f.Exec("ALTER TABLE outbox ALTER id RESTART 100")
	f.Insert(minCursorAdvance)
	f.Deliver()
	expectAudit(t, f, auditor, minCursorAdvance, 0)

	f.Exec("ALTER TABLE outbox ALTER id RESTART 1")
	f.Insert(1)
	f.AdvanceSlot()
	expectAudit(t, f, auditor, 0, 0)

	// Once found, the gap stays visible.
	auditor.nextFullAt = time.Unix(0, 0)
	expectAudit(t, f, auditor, minCursorAdvance+1, 1)
	expectAudit(t, f, auditor, minCursorAdvance+1, 1)
}

func TestOnlyACleanAuditReplacesTheBackfill(t *testing.T) {
	t.Parallel()

	const countBackfills = "SELECT count(*) FROM outbox_receipt WHERE number = 0"

	f := outboxtest.New(t, outboxtest.Options{})
	f.Insert(2)
	f.Deliver()
	f.Exec("DELETE FROM outbox_receipt")

	expectAudit(t, f, new(Auditor), 2, 2)
	f.ExpectRows(countBackfills, "0")

	f.Exec("DELETE FROM outbox")
	expectAudit(t, f, new(Auditor), 0, 0)
	f.ExpectRows(countBackfills, "1")
}

func TestReceiptsOfDeletedRowsAreDeleted(t *testing.T) {
	t.Parallel()

	const numbers = "SELECT number FROM outbox_receipt ORDER BY number"

	f := outboxtest.New(t, outboxtest.Options{})
	for range 4 {
		f.Insert(2)
	}
	f.Deliver()

	f.Exec("DELETE FROM outbox WHERE id <> 3")
	expectAudit(t, f, new(Auditor), 1, 0)
	f.ExpectRows(numbers, "0", "1", "2", "3", "4")

	// Number 0 records the backfill, the second still names a row, and the fourth is the newest.
	f.Exec("UPDATE outbox_receipt SET stored_at = now() - interval '2 hours'")
	expectAudit(t, f, new(Auditor), 1, 0)
	f.ExpectRows(numbers, "0", "2", "4")
	f.ExpectRows("SELECT number FROM outbox_receipt WHERE stored_at > now() - interval '1 hour'")
}
