package ledger

import (
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
)

// newLongLedger has 300 receipts, one per hour, of which number n names the events "n-1" to "n-5000".
func newLongLedger(t *testing.T) (ledger Ledger, start time.Time) {
	t.Helper()

	const fillSQL = `
		INSERT INTO outbox_cdc.outbox_receipt (source, state, number, stored_at, event_ids)
		SELECT $1, 'stored', n, $2::timestamptz + n * interval '1 hour',
		       ARRAY(SELECT n || '-' || i FROM generate_series(1, 5000) i)
		FROM generate_series(1, 300) n`

	ledger, _ = newLedger(t)
	start = time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)

	_, err := ledger.db.Exec(t.Context(), fillSQL, ledger.source, start)
	must(t, err)

	return ledger, start
}

func TestSearchIsCompleteOrSaysSo(t *testing.T) {
	ledger, start := newLongLedger(t)

	const updatedBy = 1 << 40

	for name, test := range map[string]struct {
		id      string
		row     Insertion
		isFound bool
	}{
		"pruned":            {id: "1-1", isFound: true},
		"just deleted":      {id: "300-1", isFound: true},
		"deleted between":   {id: "150-1"},
		"row with its time": {id: "150-1", row: Insertion{XID: updatedBy, Time: start.Add(150 * time.Hour)}, isFound: true},
		"backdated row":     {id: "150-1", row: Insertion{XID: updatedBy, Time: start}, isFound: true},
		"row without time":  {id: "150-1", row: Insertion{XID: updatedBy}, isFound: true},
	} {
		found := Mentions{}

		isComplete, err := ledger.Search.FindAnywhere(t.Context(), found, []string{test.id}, map[string]Insertion{test.id: test.row})
		must(t, err)

		if isFound := found[test.id].State == Stored; isFound != test.isFound || isComplete != test.isFound {
			t.Errorf("%s: found %t and complete %t, want both %t", name, isFound, isComplete, test.isFound)
		}
	}

	rows, _ := ledger.db.Query(t.Context(), ledger.Search.OperatorSQL([]string{"150-1"}))

	receipts, err := pgx.CollectRows(rows, pgx.RowToMap)
	if err != nil || len(receipts) != 1 {
		t.Errorf("the operator's statement finds %v, %v; want one receipt", receipts, err)
	}
}

// A search of all receipts would return the last one, which names the same ID.
func TestSearchBeginsAtTheTimeOfTheRow(t *testing.T) {
	ledger, start := newLongLedger(t)

	_, err := ledger.db.Exec(t.Context(), "UPDATE outbox_cdc.outbox_receipt SET event_ids = '{150-1}' WHERE number = 300")
	must(t, err)

	storedAt := start.Add(150 * time.Hour)

	found, err := ledger.Search.FindSince(t.Context(), []string{"150-1"}, map[string]Insertion{"150-1": {XID: 1, Time: storedAt}})
	if err != nil || !found["150-1"].StoredAt.Equal(storedAt) {
		t.Errorf("found %+v, %v; want the receipt of %s", found, err, storedAt)
	}
}
