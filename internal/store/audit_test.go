package store

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func insertRowsSQL(n int) string {
	return fmt.Sprintf(`INSERT INTO public.outbox (aggregate_type, aggregate_id, event_type)
		SELECT 'order', i::text, 'placed' FROM generate_series(1, %d) i`, n)
}

// expectAudit runs a pass, and checks how many rows it has examined and how many form a gap.
func (p *place) expectAudit(auditor *Auditor, rows, gap int64) {
	p.tb.Helper()

	ctx := testenv.Context(p.tb, testenv.Deadline)

	result, err := auditor.Run(ctx, p.connect(), p.Delivery)
	if err != nil {
		p.tb.Fatal(err)
	}
	if result.Rows != rows || result.GapEvents != gap {
		p.tb.Errorf("audit: %+v, want %d rows and a gap of %d", result, rows, gap)
	}

	if state, err := p.Ledger(p.conn).SourceState(ctx); err != nil || state.GapEvents != gap {
		p.tb.Errorf("stored state: %+v, %v, want a gap of %d", state, err, gap)
	}
}

func TestAuditChecksOnlyRowsAfterItsCursor(t *testing.T) {
	t.Parallel()

	const byTime = `
		CREATE TABLE outbox (
			event_id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text,
			payload jsonb, occurred_at timestamptz DEFAULT now() - interval '1 hour');
		CREATE INDEX ON outbox (occurred_at)`

	for name, schema := range map[string][]string{"identity": nil, "timestamp": {byTime}} {
		t.Run(name, func(t *testing.T) {
			p := newPlace(t, "", schema...)
			testenv.Exec(t, p.url, insertRowsSQL(minCursorAdvance))
			p.deliver()
			p.expectAudit(new(Auditor), minCursorAdvance, 0)

			testenv.Exec(t, p.url, insertRowsSQL(3))
			p.advanceSlot()

			// These are still in the slot, and so not part of the gap.
			testenv.Exec(t, p.url, insertRowsSQL(2))
			p.expectAudit(new(Auditor), 5, 3)
		})
	}
}

func TestAuditCursorWaitsForOpenTransactions(t *testing.T) {
	t.Parallel()

	p := newPlace(t, "")
	auditor := new(Auditor)

	writer := p.connect()
	if _, err := writer.Exec(t.Context(), "BEGIN; "+insertRowsSQL(1)); err != nil {
		t.Fatal(err)
	}

	testenv.Exec(t, p.url, insertRowsSQL(minCursorAdvance))
	p.deliver()
	p.expectAudit(auditor, minCursorAdvance, 0)

	if _, err := writer.Exec(t.Context(), "COMMIT"); err != nil {
		t.Fatal(err)
	}

	p.advanceSlot()
	p.expectAudit(auditor, minCursorAdvance+1, 1)
}

func TestAuditCursorNeverPassesABacklog(t *testing.T) {
	t.Parallel()

	p := newPlace(t, "")
	testenv.Exec(t, p.url, insertRowsSQL(minCursorAdvance))
	p.expectAudit(new(Auditor), minCursorAdvance, 0)

	p.advanceSlot()
	p.expectAudit(new(Auditor), minCursorAdvance, minCursorAdvance)
}

func TestFullAuditFindsRowsBelowTheCursor(t *testing.T) {
	t.Parallel()

	p := newPlace(t, "")
	auditor := new(Auditor)

	testenv.Exec(t, p.url, "ALTER TABLE outbox ALTER id RESTART 100", insertRowsSQL(minCursorAdvance))
	p.deliver()
	p.expectAudit(auditor, minCursorAdvance, 0)

	testenv.Exec(t, p.url, "ALTER TABLE outbox ALTER id RESTART 1", insertRowsSQL(1))
	p.advanceSlot()
	p.expectAudit(auditor, 0, 0)

	// Once found, the gap stays visible.
	auditor.nextFullAt = time.Unix(0, 0)
	p.expectAudit(auditor, minCursorAdvance+1, 1)
	p.expectAudit(auditor, minCursorAdvance+1, 1)
}

func TestReceiptsOfDeletedRowsAreDeleted(t *testing.T) {
	t.Parallel()

	const numbers = "SELECT number FROM outbox_receipt ORDER BY number"

	p := newPlace(t, "")
	testenv.Exec(t, p.url, insertRowsSQL(2), insertRowsSQL(2), insertRowsSQL(2), insertRowsSQL(2))
	p.deliver()

	testenv.Exec(t, p.url, "DELETE FROM outbox WHERE id <> 3")
	p.expectAudit(new(Auditor), 1, 0)
	p.want(numbers, "1", "2", "3", "4")

	// The second still names a row, and the fourth is the newest.
	testenv.Exec(t, p.url, "UPDATE outbox_receipt SET stored_at = now() - interval '2 hours'")
	p.expectAudit(new(Auditor), 1, 0)
	p.want(numbers, "2", "4")
}

func TestPruneTellsAHoleFromRetention(t *testing.T) {
	t.Parallel()

	p := newPlace(t, "")
	testenv.Exec(t, p.url, insertRowsSQL(10), "UPDATE outbox SET occurred_at = now() - interval '1 day'")

	// Retention has removed the first three messages of the receipt, and the sixth is a hole.
	stored := slices.Delete(p.deliver(), 5, 6)[3:]

	expectPrune := func(want Pruned) {
		t.Helper()

		got, err := p.Prune(testenv.Context(t, testenv.Deadline), p.connect(), stored, PruneOptions{Retention: time.Hour})
		if err != nil || got != want {
			t.Errorf("got %+v, %v, want %+v", got, err, want)
		}
	}

	expectPrune(Pruned{Kept: 10})

	testenv.Exec(t, p.url, "UPDATE outbox_receipt SET stored_at = now() - interval '6 minutes'")
	expectPrune(Pruned{Deleted: 9, Kept: 1})
	p.want("SELECT id FROM outbox", "6")
}
