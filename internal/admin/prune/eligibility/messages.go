package eligibility

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// confirm returns for each record whether the stream agrees with it.
//
// A receipt alone does not show that. An operator may have deleted the message since, or a disk may have
// corrupted it. The messages are therefore read back.
func (c *Checker) confirm(ctx context.Context, records []ledger.EventRecord) ([]bool, error) {
	sequences, err := c.readMessages(ctx, records)
	if err != nil {
		return nil, err
	}

	history, err := continuity.Check(ctx, c.ledger.Log, c.stream)
	if err != nil {
		return nil, err
	}

	receiptIDs := make([]int64, len(records))
	for i, record := range records {
		receiptIDs[i] = record.ReceiptID
	}

	// This comes last. If the stream has just lost its newest messages and a leader has noticed, the stream
	// looks intact again. Only the receipts show the loss, by no longer being in the state Stored.
	isStillStored, err := c.ledger.Search.StillStored(ctx, slices.Compact(receiptIDs))
	if err != nil {
		return nil, err
	}

	isConfirmed := make([]bool, len(records))
	for i, record := range records {
		isConfirmed[i] = isStillStored[record.ReceiptID] && confirms(history, record, sequences[record.ID])
	}

	return isConfirmed, nil
}

// readMessages returns the sequences of this outbox's messages within the ranges of the receipts, by event ID.
// It reads nothing from a stream such as a work queue, where an absent message proves nothing.
func (c *Checker) readMessages(ctx context.Context, records []ledger.EventRecord) (map[string][]uint64, error) {
	status, err := c.stream.Status(ctx)
	if err != nil || !status.RemovesOnlyOldest() {
		return nil, err
	}

	// A failover has destroyed the rows of these messages. A row that has the same ID now is another event.
	orphans, err := c.ledger.Incidents.OrphanPositions(ctx)
	if err != nil {
		return nil, err
	}

	sequences := map[string][]uint64{}
	visit := func(m *stream.MessageInfo) error {
		// An invalid position is zero, which no event has.
		position, _ := decode.ParsePosition(m.Position)

		isProof := m.SourceName() == c.source && !orphans[position]
		if isProof {
			id := eventid.Normalize(m.EventID)
			sequences[id] = append(sequences[id], m.Sequence)
		}

		return nil
	}

	// A scan may read a follower, whose message does not count if the leader is missing it: the follower deletes
	// the message when it next catches up from a snapshot.
	mustAskLeader := status.Replicas > 1 && status.DeletedMessages() > 0

	for _, r := range sequenceRanges(records) {
		if mustAskLeader {
			err = stream.ScanLeader(ctx, c.stream, r.first, r.last, visit)
		} else {
			err = c.stream.Scan(ctx, r.first, r.last, visit)
		}
		if err != nil {
			return nil, err
		}
	}

	return sequences, nil
}

type sequenceRange struct {
	first, last uint64
}

// sequenceRanges returns the ranges of the stored receipts, joining those that are close together.
func sequenceRanges(records []ledger.EventRecord) []sequenceRange {
	// Reading this many unneeded messages is cheaper than starting another scan.
	const maxUnreadSequences = 1000

	var ranges []sequenceRange

	for _, r := range records {
		if r.State != ledger.Stored {
			continue
		}

		if len(ranges) == 0 || r.FirstSequence > ranges[len(ranges)-1].last+maxUnreadSequences {
			ranges = append(ranges, sequenceRange{first: r.FirstSequence, last: r.LastSequence})
			continue
		}

		previous := &ranges[len(ranges)-1]
		previous.first = min(previous.first, r.FirstSequence)
		previous.last = max(previous.last, r.LastSequence)
	}

	return ranges
}
