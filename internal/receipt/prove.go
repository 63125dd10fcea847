package receipt

import (
	"context"
	"slices"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
)

// maxUnreadSequences is how many unneeded messages are read rather than starting another scan.
const maxUnreadSequences = 1000

// Proof is the result of [Ledger.Prove].
type Proof struct {
	// Safe lists the events whose rows are safe to delete, in the given order.
	Safe []string

	// Recent counts those that only have to wait.
	Recent int

	// receiptIDs are the receipts that name any of the events.
	receiptIDs []int64
}

// Prove determines which of the events are safe to delete. A stored receipt counts once it is older
// than minAge, and its message can be read back or has aged out. Only reading a message reveals that
// it is corrupted.
//
// It reads receipts from the oldest on, until each event is settled, and only the messages of
// those receipts. That is cheap for the oldest rows of a table.
func (l Ledger) Prove(ctx context.Context, stream scanner, eventIDs []string, minAge time.Duration) (Proof, error) {
	p := &prover{ledger: l, stream: stream, minAge: minAge, verdicts: make(map[string]verdict, len(eventIDs))}
	for _, id := range eventIDs {
		p.verdicts[id] = unnamed
	}

	// Searching for these events would mean reading every receipt.
	delete(p.verdicts, "")

	if err := p.exclude(concat(l.DeadLetters(ctx), l.Gap(ctx))); err != nil {
		return Proof{}, err
	}

	if err := p.readReceipts(ctx); err != nil {
		return Proof{}, err
	}

	// This comes last, because a leader may have noticed a rollback in the meantime.
	if err := p.exclude(l.Owed(ctx, Comparison{})); err != nil {
		return Proof{}, err
	}

	proof := Proof{receiptIDs: p.receiptIDs}

	for _, id := range eventIDs {
		switch p.verdicts[id] {
		case safeToDelete:
			proof.Safe = append(proof.Safe, id)
		case tooRecent:
			proof.Recent++
		default:
		}
	}

	return proof, nil
}

// prover is the state of one call of Prove.
type prover struct {
	ledger Ledger
	stream scanner
	minAge time.Duration

	// verdicts has the best verdict so far for each event that may be safe to delete.
	verdicts   map[string]verdict
	receiptIDs []int64
}

func (p *prover) exclude(ids IDs) error {
	for page, err := range ids {
		if err != nil {
			return err
		}

		for _, id := range page {
			delete(p.verdicts, id)
		}
	}

	return nil
}

func (p *prover) readReceipts(ctx context.Context) error {
	for lastID := int64(0); ; {
		worst := safeToDelete
		for _, v := range p.verdicts {
			worst = min(worst, v)
		}

		if worst >= tooRecent {
			return nil
		}

		where := allReceipts
		if worst > unnamed {
			where = exceptions
		}

		page, err := p.ledger.page(ctx, where, lastID)
		if err != nil || len(page) == 0 {
			return err
		}

		lastID = page[len(page)-1].ID

		if err := p.checkPage(ctx, slices.DeleteFunc(page, p.isIrrelevant)); err != nil {
			return err
		}
	}
}

func (p *prover) isIrrelevant(r record) bool {
	isIncident := r.State == Lost || r.State == Orphaned

	return isIncident || !slices.ContainsFunc(r.EventIDs, func(id string) bool {
		_, isWanted := p.verdicts[id]

		return isWanted
	})
}

func (p *prover) checkPage(ctx context.Context, page []record) error {
	if len(page) == 0 {
		return nil
	}

	sequences, err := p.readMessages(ctx, page)
	if err != nil {
		return err
	}

	comparison, err := Compare(ctx, p.ledger, p.stream)
	if err != nil {
		return err
	}

	for _, r := range page {
		p.receiptIDs = append(p.receiptIDs, r.ID)

		// A message outside the receipt's range may belong to another row with the same ID.
		isInRange := func(sequence uint64) bool { return r.FirstSeq <= sequence && sequence <= r.LastSeq }
		excused := len(comparison.excused(r))

		for i, id := range r.EventIDs {
			if best, isWanted := p.verdicts[id]; isWanted {
				isPresent := i < excused || slices.ContainsFunc(sequences[id], isInRange)
				p.verdicts[id] = max(best, comparison.check(r, isPresent, p.minAge))
			}
		}
	}

	return nil
}

// readMessages returns the sequences of the wanted events' messages within the ranges of the receipts.
func (p *prover) readMessages(ctx context.Context, page []record) (map[string][]uint64, error) {
	status, err := p.stream.Status(ctx)
	if err != nil || !status.RemovesOnlyOldest() {
		return nil, err
	}

	orphans, err := p.ledger.OrphanPositions(ctx)
	if err != nil {
		return nil, err
	}

	sequences := map[string][]uint64{}
	visit := func(m *jsadmin.MessageInfo) error {
		// An invalid position is zero, which no event has.
		position, _ := decode.ParsePosition(m.Position)

		id := NormalizeID(m.EventID)
		if _, isWanted := p.verdicts[id]; isWanted && m.SourceName() == p.ledger.Source && !orphans[position] {
			sequences[id] = append(sequences[id], m.Sequence)
		}

		return nil
	}

	for _, r := range sequenceRanges(page) {
		if err := p.stream.Scan(ctx, r.first, r.last, visit); err != nil {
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

// MarkPruned records that the rows of a proof are about to be deleted, so that their absence is not
// mistaken for a loss.
func (l Ledger) MarkPruned(ctx context.Context, proof Proof) error {
	if len(proof.Safe) == 0 {
		return nil
	}

	for ids := range slices.Chunk(proof.receiptIDs, 5000) {
		if err := l.exec(ctx, "mark receipts as pruned", markPrunedSQL, l.Source, ids); err != nil {
			return err
		}
	}

	return nil
}
