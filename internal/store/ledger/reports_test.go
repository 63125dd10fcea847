package ledger_test

import (
	"context"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

func TestAcceptLeavesALaterUnnamedLossOpen(t *testing.T) {
	t.Parallel()

	l := newLeader(t)

	l.must(l.Ledger.Incidents.RecordUnnamedLoss(l.Context()))
	seen := l.openIncidents()[0]

	l.must(l.Ledger.Incidents.RecordUnnamedLoss(l.Context()))

	if got := l.openIncidents(); len(got) != 1 || got[0].Events != 1 || got[0].ID == seen.ID {
		t.Errorf("got %+v, want one unnamed loss with another ID than %s", got, seen.ID)
	}

	if _, lost, err := l.Ledger.Reports.IncidentsSince(l.Context(), 0); err != nil || lost != 1 {
		t.Errorf("got %d lost events and %v, want both losses to count as one", lost, err)
	}

	l.must(l.Ledger.Incidents.Accept(l.Context(), ledger.Lost, seen.LastReceiptID))

	if got := l.openIncidents(); len(got) != 1 || !got[0].Unnamed {
		t.Errorf("got %+v, want the second loss to stay open", got)
	}
}

func TestConcurrentPruneIsNoDeletionByOthers(t *testing.T) {
	t.Parallel()

	l := newLeader(t)
	l.store(ledger.Receipt{Events: []ledger.Event{{ID: "a", Position: at(100, 0)}}})

	findNoRows := func(context.Context, []string) (map[string]bool, error) { return map[string]bool{}, nil }
	if areDeleted, err := l.Ledger.Cleanup.OthersDeleteRows(l.Context(), findNoRows); err != nil || !areDeleted {
		t.Fatalf("got %t and %v before any prune, want the deletion to be noticed", areDeleted, err)
	}

	receiptID := l.head().ID
	pruneMeanwhile := func(ctx context.Context, _ []string) (map[string]bool, error) {
		return map[string]bool{}, l.Ledger.Cleanup.MarkPruned(ctx, []int64{receiptID})
	}

	if areDeleted, err := l.Ledger.Cleanup.OthersDeleteRows(l.Context(), pruneMeanwhile); err != nil || areDeleted {
		t.Errorf("got %t and %v, want no deletion by others", areDeleted, err)
	}
}
