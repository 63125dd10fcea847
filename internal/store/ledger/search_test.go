package ledger

import (
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
)

// newLongLedger has 300 receipts, one per hour, of which number n names the events "n-1" to "n-5000".
func newLongLedger(t *testing.T) (ledger Ledger, start time.Time) {
	t.Helper()

	const fillSQL = `
		INSERT INTO outbox_cdc.outbox_receipt (source, state, number, stored_at, event_ids)
		SELECT $1, 'stored', n, $2::timestamptz + n * interval '1 hour',
		       ARRAY(SELECT n || '-' || i FROM generate_series(1, 5000) i)
		FROM generate_series(1, 300) n`

	ledger, _ = newTestLedger(t)
	start = time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)

	_, err := ledger.db.Conn.Exec(t.Context(), fillSQL, ledger.source, start)
	must(t, err)

	return ledger, start
}

func TestSearchReadsTheWholeLedger(t *testing.T) {
	ledger, start := newLongLedger(t)

	found := EventRecords{}
	must(t, ledger.Search.Find(t.Context(), found, []string{"1-1", "150-1", "300-1", "unknown"}, 0))

	if len(found) != 3 || !found["150-1"].StoredAt.Equal(start.Add(150*time.Hour)) {
		t.Errorf("found %+v, want receipts 1, 150 and 300", found)
	}
}

func TestSkippedRowIsNotTakenForEarlierOne(t *testing.T) {
	ledger, _ := newTestLedger(t)
	must(t, ledger.Log.Append(t.Context(), Receipt{Number: 1, Events: []Event{{ID: "7"}}}))
	must(t, ledger.Decisions.Skip(t.Context(), eventid.Listed([]string{"7"})))

	found := EventRecords{}
	must(t, ledger.Search.Find(t.Context(), found, []string{"7"}, 0))

	if got := found["7"].State; got != Skipped {
		t.Errorf("event 7 is %s, want %s", got, Skipped)
	}
}
