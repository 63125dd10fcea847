package reconcile

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// missingRows is the last step of a comparison: the candidates that no evidence has ruled out. They are a gap.
// Only this step can commit a [decision].
type missingRows struct {
	*workspace

	base       baseline
	scope      scope
	candidates *candidates

	// hasPending means that the slot was seen to hold events, which have no receipts yet.
	hasPending bool
}

// noGap is the result for a scope whose rows are all known to be settled.
func (b baseline) noGap(rows scope) missingRows {
	return missingRows{workspace: b.workspace, base: b, scope: rows, candidates: newCandidates(b.conn)}
}

// eventCounts counts the events of a decision.
type eventCounts struct {
	// gap counts the rows that are left to an operator.
	owed, skipped, gap, lost int64
}

// countEvents returns what recording a decision would do.
func (m missingRows) countEvents(decided decision) eventCounts {
	return eventCounts{
		owed:    m.candidates.count(decided.owe...),
		skipped: m.candidates.count(decided.skip...) + m.candidates.count(decided.accept...),
		gap:     m.candidates.count(decided.report...),
		lost:    m.candidates.count(deleted),
	}
}

// changesLedger reports whether recording a decision would make a difference. It does not if an audit
// finds the gap that it has reported a minute ago.
func (m missingRows) changesLedger(decided decision) bool {
	hasNewRows := m.candidates.count(found, older) > 0 || m.base.hasFormerTable()
	reportsSameGap := m.countEvents(decided) == eventCounts{gap: m.base.state.GapEvents}

	return hasNewRows || !reportsSameGap
}

// commit records a decision, and runs finish in the same transaction.
func (m missingRows) commit(ctx context.Context, decided decision, finish func() error) (eventCounts, error) {
	// The transaction covers every use of the connection.
	err := pgx.BeginFunc(ctx, m.conn, func(pgx.Tx) error {
		// Adoption empties the skipped receipts, so it has to precede those that the decision writes.
		if m.base.hasFormerTable() {
			if err := m.adoptTable(ctx); err != nil {
				return err
			}
		}

		if err := m.record(ctx, decided); err != nil {
			return err
		}

		return finish()
	})
	if err != nil {
		return eventCounts{}, explainJoinError(m.conn, err)
	}

	return m.countEvents(decided), nil
}

// commitExclusive is commit after [beginExclusiveComparison], for a decision that leaves the source in a phase.
func (m missingRows) commitExclusive(ctx context.Context, decided decision, phase ledger.SetupStage) (eventCounts, error) {
	return m.commit(ctx, decided, func() error { return m.ledger.Source.SaveDecision(ctx, phase, m.base.fingerprint.RowIdentity) })
}

// record writes the receipts and the gap of a decision, within a transaction of the caller.
func (m missingRows) record(ctx context.Context, decided decision) error {
	if !m.changesLedger(decided) {
		return nil
	}

	m.progress.Begin("recording event IDs", 0)

	if err := m.ledger.Decisions.SetGap(ctx, m.candidates.ids(decided.report...)); err != nil {
		return err
	}

	if err := m.ledger.Incidents.Lose(ctx, m.candidates.ids(deleted)); err != nil {
		return err
	}
	if err := m.ledger.Decisions.Skip(ctx, m.candidates.ids(decided.skip...)); err != nil {
		return err
	}
	if err := m.ledger.Decisions.Accept(ctx, m.candidates.ids(decided.accept...)); err != nil {
		return err
	}

	// Until the source has had a slot, the rows without a receipt are its backfill, whichever command or
	// leader finds them.
	if m.base.state.Phase != ledger.PhaseReady && decided.request.Reason == ledger.ReasonRecover {
		decided.request.Reason = ledger.ReasonBackfill
	}

	// The leader does not publish an event again that has got a receipt since the baseline.
	decided.request.AfterID = m.base.head.ID
	decided.request.IsAfterCursor = m.scope.isPartial
	_, err := m.ledger.Owed.Owe(ctx, decided.request, m.candidates.ids(decided.owe...))

	return err
}

// closeGap records an operator's decision to publish rows through the existing slot.
func (m missingRows) closeGap(ctx context.Context, decided decision) (eventCounts, error) {
	if err := rules.RequireBackfill(m.outbox, m.base.state.Phase, !m.candidates.isEmpty()); err != nil {
		return eventCounts{}, err
	}

	// The receipts may be about to forget which rows a former table had.
	if _, err := m.base.lookForDeletions(ctx); err != nil {
		return eventCounts{}, err
	}

	return m.commitExclusive(ctx, decided, m.base.state.Phase)
}

// decision says what becomes of each [kind] of candidate in [missingRows]. It is plain data, so a dry run can ask
// for its outcome without committing it.
//
// Deleted candidates are always lost. The others that it does not mention stay without a receipt, and the
// next comparison finds them again.
type decision struct {
	// owe are published, as request specifies.
	owe     []kind
	request ledger.Request

	// skip and accept are never published. The ledger records who has accepted an event.
	skip   []kind
	accept []kind

	// report replace the reported gap.
	report []kind

	// isRecentFirst lets a new slot begin once the recent rows are decided. The audit checks the others.
	isRecentFirst bool
}

// oweAll is an operator's decision to publish the gap.
func oweAll() decision {
	return decision{owe: []kind{found, reported}, request: ledger.Request{Reason: ledger.ReasonRecover}}
}

// reportAll leaves the gap to an operator.
func reportAll() decision {
	return decision{report: []kind{found, older, reported}}
}

// closeInterruption is the decision about a gap that was found after an interruption of the slot.
//
// Republishing is not harmless, because the rows may have been delivered in a way that the ledger does
// not show. So it happens only to rows that the interruption explains. Those that an earlier audit has
// reported were missing before it, and keep waiting for an operator.
func closeInterruption(base baseline) decision {
	// No backfill has been chosen, so a poller may have published the rows long ago.
	if base.state.Phase == ledger.PhaseNew {
		return reportAll()
	}

	// With another event ID column, every delivered row seems to have no receipt.
	if !base.hasSameRowIdentity() {
		return reportAll()
	}

	return decision{
		owe:           []kind{found},
		request:       ledger.Request{Reason: ledger.ReasonRecover},
		report:        []kind{older, reported},
		isRecentFirst: true,
	}
}
