package ledger_test

import (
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
