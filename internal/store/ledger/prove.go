package ledger

import (
	"context"
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// This file decides whether a row is safe to delete. A receipt alone does not suffice, because an
// operator may have deleted the message since, which leaves the row as the only copy. So the message
// is read back, unless the stream's retention explains its absence; see retention.go.
//
// Each receipt gives a [Proof] on each of its events. Prune takes the highest for a row, and keeps
// the rows that are [EventSets.Needed] regardless.

// maxUnreadSequences is how many unneeded messages are read rather than starting another scan.
const maxUnreadSequences = 1000

// Proof is what one receipt says about deleting the row of an event. A higher one overrides a lower one.
// None of them applies to an event that is [EventSets.Needed].
type Proof int16

const (
	// Unnamed means that no receipt has been seen for the event.
	Unnamed Proof = iota

	// Unproven means that the row may be the only copy of the event.
	Unproven

	// TooYoung means that the receipt is younger than the retention period.
	TooYoung

	// ProvenIfDated means that the event was skipped within the retention period. If its row has a time,
	// only that counts.
	ProvenIfDated

	// Proven means that the receipt is old enough, and that its event is present.
	Proven
)

// Claim is the verdict of one receipt on one event.
type Claim struct {
	EventID   string
	ReceiptID int64
	Proof     Proof
}

// Claims returns what the receipts say about their events without the stream, which proves no stored one.
func (p Page) Claims() []Claim {
	var claims []Claim

	for _, r := range p.receipts {
		for _, id := range r.EventIDs {
			claims = append(claims, Claim{EventID: id, ReceiptID: r.ID, Proof: p.verdict(r, false)})
		}
	}

	return claims
}

// verdict is what a receipt says about one of its events, given whether that is present.
func (p Page) verdict(r record, isPresent bool) Proof {
	isOld := r.StoredAt.Before(p.cutoff)

	switch {
	case r.State == Skipped && isOld:
		return Proven
	case r.State == Skipped:
		return ProvenIfDated
	case !isOld:
		return TooYoung
	case isPresent:
		return Proven
	default:
		return Unproven
	}
}

// Prove returns what the receipts of a page say about some of their events. A stored event is present if its
// message can be read back or has aged out. Only the messages of the receipts that name these events are read.
func (p Pruning) Prove(ctx context.Context, reader Stream, page Page, isWanted map[string]bool) ([]Claim, error) {
	receipts := slices.DeleteFunc(slices.Clone(page.receipts), func(r record) bool {
		return !slices.ContainsFunc(r.EventIDs, func(id string) bool { return isWanted[id] })
	})
	if len(receipts) == 0 {
		return nil, nil
	}

	sequences, err := p.readMessages(ctx, reader, receipts)
	if err != nil {
		return nil, err
	}

	continuity, err := CheckContinuity(ctx, p.ledger().Log, reader)
	if err != nil {
		return nil, err
	}

	// This comes last. If a leader has noticed a rollback in the meantime, the stream looks intact again,
	// and only the state of the receipts shows that they have become owed.
	stillStored, err := p.stillStored(ctx, receipts)
	if err != nil {
		return nil, err
	}

	var claims []Claim

	for _, r := range receipts {
		// A message outside the receipt's range may belong to another row with the same ID.
		isInRange := func(sequence uint64) bool { return r.FirstSeq <= sequence && sequence <= r.LastSeq }
		isConfirmed := continuity.confirms(r) && slices.Contains(stillStored, r.ID)
		excused := continuity.excusedEvents(r)

		for i, id := range r.EventIDs {
			// An empty ID stands for NULL, and identifies no row.
			if id == "" || !isWanted[id] {
				continue
			}

			hasMessage := i < excused || slices.ContainsFunc(sequences[id], isInRange)
			claims = append(claims, Claim{EventID: id, ReceiptID: r.ID, Proof: page.verdict(r, isConfirmed && hasMessage)})
		}
	}

	return claims, nil
}

const stillStoredSQL = `
	SELECT array_agg(id)
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND ` + amongIDsSQL + ` AND state = 'stored'`

// stillStored returns the IDs of those receipts that are still [Stored].
func (p Pruning) stillStored(ctx context.Context, receipts []record) (stored []int64, err error) {
	ids := make([]int64, len(receipts))
	for i, r := range receipts {
		ids[i] = r.ID
	}

	if err := p.db.QueryRow(ctx, p.sql(stillStoredSQL), binaryMode, p.source, ids).Scan(&stored); err != nil {
		return nil, fmt.Errorf("read receipts: %w", err)
	}

	return stored, nil
}

// readMessages returns the sequences of the messages within the ranges of the receipts. Only reading a
// message reveals that it is corrupted.
func (p Pruning) readMessages(ctx context.Context, reader Stream, page []record) (map[string][]uint64, error) {
	status, err := reader.Status(ctx)
	if err != nil || !status.RemovesOnlyOldest() {
		return nil, err
	}

	orphans, err := p.ledger().Incidents.OrphanPositions(ctx)
	if err != nil {
		return nil, err
	}

	// A follower may still have a message that the leader is missing, until it catches up from a snapshot.
	holes, err := ReadHoles(ctx, reader, status)
	if err != nil {
		return nil, err
	}

	sequences := map[string][]uint64{}
	visit := func(m *stream.MessageInfo) error {
		// An invalid position is zero, which no event has.
		position, _ := decode.ParsePosition(m.Position)

		isProof := m.SourceName() == p.source && !orphans[position] && !holes.Contains(m.Sequence)
		if isProof {
			id := NormalizeID(m.EventID)
			sequences[id] = append(sequences[id], m.Sequence)
		}

		return nil
	}

	for _, r := range sequenceRanges(page) {
		if err := reader.Scan(ctx, r.first, r.last, visit); err != nil {
			return nil, err
		}
	}

	return sequences, nil
}

type sequenceRange struct {
	first, last uint64
}

// sequenceRanges returns the ranges of the stored receipts, joining those that are close together.
func sequenceRanges(page []record) []sequenceRange {
	var ranges []sequenceRange

	for _, r := range page {
		if r.State != Stored {
			continue
		}

		if len(ranges) == 0 || r.FirstSeq > ranges[len(ranges)-1].last+maxUnreadSequences {
			ranges = append(ranges, sequenceRange{first: r.FirstSeq, last: r.LastSeq})
			continue
		}

		previous := &ranges[len(ranges)-1]
		previous.first = min(previous.first, r.FirstSeq)
		previous.last = max(previous.last, r.LastSeq)
	}

	return ranges
}

const markPrunedSQL = `
	UPDATE {schema}.outbox_receipt
	SET pruned = true
	WHERE source = $1 AND ` + amongIDsSQL + ` AND state <> 'owed' AND NOT pruned`

// MarkPruned records that rows of some receipts are deleted, so that their absence is not mistaken for a loss.
// The IDs must be ascending. DB should be the transaction that deletes the rows.
func (p Pruning) MarkPruned(ctx context.Context, receiptIDs []int64) error {
	const receiptsPerStatement = 5000

	for ids := range slices.Chunk(receiptIDs, receiptsPerStatement) {
		if err := p.exec(ctx, "mark receipts as pruned", markPrunedSQL, p.source, ids); err != nil {
			return err
		}
	}

	return nil
}
