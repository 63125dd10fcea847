package reconcile

import (
	"context"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// examined is the third step of a comparison: a selection after which the slot has been examined. Each
// candidate that the slot delivers has been settled since, or is pending.
//
// The slot has to come after the table. A row that is committed between a look at the slot and a later one
// at the table would have no receipt and not be pending, and so seem to be missed.
type examined struct {
	selection

	// pending has the events that the slot was seen to hold. It is empty if a leader has passed them all.
	pending eventList
}

// waitForSlot returns once the leader has passed the candidates, or the slot has been read instead.
func (s selection) waitForSlot(ctx context.Context, access slotAccess) (examined, error) {
	pending, err := s.slot.wait(ctx, access)

	return examined{selection: s, pending: pending}, err
}

// examineSlot is waitForSlot, except that it reports a slot that has to be replaced. That one delivers nothing.
func (s selection) examineSlot(ctx context.Context) (examinedRows examined, needsReplacement bool, err error) {
	pending, needsReplacement, err := s.slot.examine(ctx)

	return examined{selection: s, pending: pending}, needsReplacement, err
}

// peekSlot reads the slot at once. It is for a caller that the leader is waiting for, such as the leader
// itself. The barrier flushes the WAL, because a slot delivers no commit before that.
func (s selection) peekSlot(ctx context.Context, peek peekFunc) (examined, error) {
	if _, err := s.slot.writeBarrier(ctx); err != nil {
		return examined{}, err
	}

	pending, err := s.slot.readPending(ctx, peek)

	return examined{selection: s, pending: pending}, err
}

// withoutSlot is for candidates of which none can be in the slot. Its caller has to say why.
func (s selection) withoutSlot() examined {
	return examined{selection: s}
}

// narrowToGap removes the candidates that have been delivered or are going to be. What remains is a gap. If the
// stream is not nil, a message counts even without its receipt.
func (e examined) narrowToGap(ctx context.Context, stream ledger.Stream) (missingRows, error) {
	if err := e.ruleOutUnreceipted(ctx, stream); err != nil {
		return missingRows{}, err
	}

	e.progress.Begin("comparing event IDs", 0)

	if err := e.candidates.ruleOutListed(ctx, e.pending); err != nil {
		return missingRows{}, err
	}

	gap, err := e.conclude(ctx)
	if err != nil || e.scope.afterID == 0 {
		return gap, err
	}

	// So far, only the receipts after scope.afterID have been searched. That is a guess: a row that
	// is dated next year stays after the audit's cursor, while its receipt falls behind. So the
	// candidates that are left, usually none, are checked against all receipts.
	_, err = e.candidates.ruleOut(ctx, e.ledger.Events.Settled(0), found, deleted)

	return gap, err
}

// markDeletedSQL marks the rows of the reported gap that the table no longer has.
const markDeletedSQL = `
		UPDATE pg_temp.outbox_candidate c
		SET kind = 'deleted'
		WHERE kind = 'reported' AND (SELECT true FROM {outbox} o WHERE o.{id_column} = c.event_id::{id_type} LIMIT 1) IS NULL`

// conclude takes a last look at the ledger, for the receipts that the leader has written while the slot was
// examined. It also tells which rows of the reported gap have been deleted since.
func (e examined) conclude(ctx context.Context) (missingRows, error) {
	if err := e.ruleOutSettledSince(ctx); err != nil {
		return missingRows{}, err
	}

	if e.candidates.count(reported) > 0 {
		if _, err := e.candidates.modify(ctx, e.table.SQL(markDeletedSQL)); err != nil {
			return missingRows{}, err
		}
	}

	return missingRows{
		workspace:  e.workspace,
		base:       e.base,
		scope:      e.scope,
		candidates: e.candidates,
		hasPending: e.pending.count > 0,
	}, nil
}

// findGap takes all the steps from a baseline to a gap, for a command that also copes with an unusable slot.
func (b baseline) findGap(ctx context.Context, rows scope, stream ledger.Stream) (gap missingRows, needsSlot bool, err error) {
	selected, err := b.selectUnsettled(ctx, rows)
	if err != nil {
		return missingRows{}, false, err
	}

	examinedRows, needsSlot, err := selected.examineSlot(ctx)
	if err != nil {
		return missingRows{}, false, err
	}

	gap, err = examinedRows.narrowToGap(ctx, stream)

	return gap, needsSlot, err
}
