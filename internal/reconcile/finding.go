package reconcile

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// finding is the last step of a comparison: the candidates that no evidence has ruled out. They are a gap.
// Only a finding can commit a [decision].
type finding struct {
	*workspace

	base       baseline
	scope      scope
	candidates *candidates

	// hasPending means that the slot was seen to hold events, which have no receipts yet.
	hasPending bool
}

// noGap is the finding about a scope whose rows are all known to be settled.
func (b baseline) noGap(rows scope) finding {
	return finding{workspace: b.workspace, base: b, scope: rows, candidates: newCandidates(b.conn)}
}

// outcome counts the events of a decision.
type outcome struct {
	// gap counts the rows that are left to an operator.
	owed, skipped, gap, lost int64
}

// outcomeOf returns what recording a decision would do.
func (f finding) outcomeOf(decided decision) outcome {
	return outcome{
		owed:    f.candidates.count(decided.owe...),
		skipped: f.candidates.count(decided.skip...) + f.candidates.count(decided.accept...),
		gap:     f.candidates.count(decided.report...),
		lost:    f.candidates.count(deleted),
	}
}

// changesLedger reports whether recording a decision would make a difference. It does not if an audit
// finds the gap that it has reported a minute ago.
func (f finding) changesLedger(decided decision) bool {
	hasNewRows := f.candidates.count(found, older) > 0 || f.base.hasFormerTable()
	reportsSameGap := f.outcomeOf(decided) == outcome{gap: f.base.state.GapEvents}

	return hasNewRows || !reportsSameGap
}

// commit records a decision, and runs finish in the same transaction.
func (f finding) commit(ctx context.Context, decided decision, finish func() error) (outcome, error) {
	// The transaction covers every use of the connection.
	err := pgx.BeginFunc(ctx, f.conn, func(pgx.Tx) error {
		// Adoption empties the skipped receipts, so it has to precede those that the decision writes.
		if f.base.hasFormerTable() {
			if err := f.adoptTable(ctx); err != nil {
				return err
			}
		}

		if err := f.record(ctx, decided); err != nil {
			return err
		}

		return finish()
	})
	if err != nil {
		return outcome{}, explainJoinError(f.conn, err)
	}

	return f.outcomeOf(decided), nil
}

// commitExclusive is commit after [beginExclusiveComparison], for a decision that leaves the source in a phase.
func (f finding) commitExclusive(ctx context.Context, decided decision, phase ledger.Phase) (outcome, error) {
	return f.commit(ctx, decided, func() error { return f.ledger.Source.SaveDecision(ctx, phase, f.base.fingerprint.RowIdentity) })
}

// record writes the receipts and the gap of a decision, within a transaction of the caller.
func (f finding) record(ctx context.Context, decided decision) error {
	if !f.changesLedger(decided) {
		return nil
	}

	f.progress.Begin("recording event IDs", 0)

	if err := f.ledger.Decisions.SetGap(ctx, f.candidates.ids(decided.report...)); err != nil {
		return err
	}

	if err := f.ledger.Incidents.Lose(ctx, f.candidates.ids(deleted)); err != nil {
		return err
	}
	if err := f.ledger.Decisions.Skip(ctx, f.candidates.ids(decided.skip...)); err != nil {
		return err
	}
	if err := f.ledger.Decisions.Accept(ctx, f.candidates.ids(decided.accept...)); err != nil {
		return err
	}

	// Until the source has had a slot, the rows without a receipt are its backfill, whichever command or
	// leader finds them.
	if f.base.state.Phase != ledger.PhaseReady && decided.request.Reason == ledger.ReasonRecover {
		decided.request.Reason = ledger.ReasonBackfill
	}

	// The leader does not publish an event again that has got a receipt since the baseline.
	decided.request.AfterID = f.base.head.ID
	decided.request.IsAfterCursor = f.scope.isPartial
	_, err := f.ledger.Owed.Owe(ctx, decided.request, f.candidates.ids(decided.owe...))

	return err
}

// closeGap records an operator's decision to publish rows through the existing slot.
func (f finding) closeGap(ctx context.Context, decided decision) (outcome, error) {
	if err := f.base.state.Phase.RequireBackfill(f.outbox, !f.candidates.isEmpty()); err != nil {
		return outcome{}, err
	}

	// The receipts may be about to forget which rows a former table had.
	if _, err := f.base.lookForDeletions(ctx); err != nil {
		return outcome{}, err
	}

	return f.commitExclusive(ctx, decided, f.base.state.Phase)
}
