package receipt

import (
	"context"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// emptyStream has a status, but no messages.
type emptyStream struct {
	stream

	status sink.StreamStatus
}

func (s emptyStream) Status(context.Context) (sink.StreamStatus, error) { return s.status, nil }

func (emptyStream) Message(context.Context, uint64) (*jsadmin.MessageInfo, error) {
	return nil, nil
}

func TestCompareTellsRecreatedFromPurgedStreams(t *testing.T) {
	original := time.Unix(1000, 0)
	later := time.Unix(2000, 0)

	ledger, _ := newLedger(t)
	must(t, ledger.Append(t.Context(), Receipt{Number: 1, Mark: Mark{Sequence: 10, StreamCreatedAt: original}}))
	must(t, ledger.Append(t.Context(), Receipt{Number: 2, Mark: Mark{Sequence: 20, StreamCreatedAt: original}}))

	for _, tc := range []struct {
		name      string
		createdAt time.Time
		firstSeq  uint64
		lastSeq   uint64
		want      Outcome
	}{
		{name: "purged", createdAt: original, lastSeq: 20, want: Intact},
		{name: "purged, and creation time reset", createdAt: later, firstSeq: 5, lastSeq: 20, want: Intact},
		{name: "purged by raising first_seq", createdAt: original, firstSeq: 21, lastSeq: 20, want: Intact},
		{name: "recreated", createdAt: later, want: Recreated},
		{name: "recreated between two receipts", createdAt: later, firstSeq: 15, lastSeq: 14, want: Recreated},
		{name: "recreated after all receipts", createdAt: later, firstSeq: 21, lastSeq: 20, want: Recreated},
	} {
		status := sink.StreamStatus{CreatedAt: tc.createdAt, InitialSequence: tc.firstSeq, LastSequence: tc.lastSeq}

		got, err := Compare(t.Context(), ledger, emptyStream{status: status})
		if err != nil || got.Outcome != tc.want {
			t.Errorf("%s: got outcome %d, %v, want %d", tc.name, got.Outcome, err, tc.want)
		}
	}
}
