package eligibility

import (
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

func TestReceiptsDecideTheActionForARow(t *testing.T) {
	var (
		confirmed      = receipt{isOld: true, isConfirmed: true}
		unconfirmed    = receipt{isOld: true}
		skipped        = receipt{isOld: true, isSkipped: true}
		young          = receipt{}
		youngConfirmed = receipt{isConfirmed: true}
		youngSkipped   = receipt{isSkipped: true}
	)

	for name, c := range map[string]struct {
		receipts []receipt

		// The wanted actions for a row with a time, and for one without.
		dated, undated Action
	}{
		"no receipt":                     {nil, Keep, Keep},
		"delivered":                      {[]receipt{confirmed}, Delete, Delete},
		"delivered recently":             {[]receipt{youngConfirmed}, Wait, Wait},
		"delivered, and replayed today":  {[]receipt{confirmed, young}, Delete, Delete},
		"skipped":                        {[]receipt{skipped}, Delete, Delete},
		"skipped recently":               {[]receipt{youngSkipped}, Delete, Wait},
		"message deleted":                {[]receipt{unconfirmed}, Keep, Keep},
		"message deleted, and replayed":  {[]receipt{unconfirmed, confirmed}, Delete, Delete},
		"message deleted, replay recent": {[]receipt{unconfirmed, young}, Wait, Wait},
		"both messages deleted":          {[]receipt{unconfirmed, unconfirmed}, Keep, Keep},
	} {
		reversed := slices.Clone(c.receipts)
		slices.Reverse(reversed)

		for _, receipts := range [][]receipt{c.receipts, reversed} {
			for hasTime, want := range map[bool]Action{true: c.dated, false: c.undated} {
				row := evidence{hasTime: hasTime, receipts: receipts}
				if got := decide(row); got != want {
					t.Errorf("%s: got %s for %+v, want %s", name, got, row, want)
				}

				row.isNeeded = true
				if got := decide(row); got != Keep {
					t.Errorf("%s: got %s for a row that is needed", name, got)
				}
			}
		}
	}
}

func TestStreamConfirmsOnlyPresentOrExpiredMessages(t *testing.T) {
	// Receipt 7 has the sequences 10 to 19, and the event is its sixth.
	record := ledger.EventRecord{State: ledger.Stored, Number: 7, FirstSequence: 10, LastSequence: 19, Sequence: 15}

	for name, c := range map[string]struct {
		retention     string
		firstSequence uint64
		lastIntact    int64
		sequences     []uint64
		want          bool
	}{
		"present":                      {"limits", 1, 7, []uint64{15}, true},
		"first of a shared range":      {"limits", 1, 7, []uint64{10}, true},
		"last of a shared range":       {"limits", 1, 7, []uint64{19}, true},
		"deleted from the middle":      {"limits", 1, 7, nil, false},
		"deleted after the oldest":     {"limits", 14, 7, nil, false},
		"gone with all older messages": {"limits", 16, 7, nil, true},
		"other rows with the same ID":  {"limits", 1, 7, []uint64{9, 20}, false},
		"consumed from a work queue":   {"workqueue", 1, 7, nil, true},
		"rolled back":                  {"limits", 1, 6, []uint64{15}, false},
		"rolled back in a work queue":  {"workqueue", 1, 6, nil, false},
	} {
		history := continuity.History{
			Stream:     sink.StreamStatus{Retention: c.retention, FirstSequence: c.firstSequence},
			LastIntact: ledger.Receipt{Number: c.lastIntact},
		}

		if got := confirms(history, record, c.sequences); got != c.want {
			t.Errorf("%s: got %t, want %t", name, got, c.want)
		}
	}
}
