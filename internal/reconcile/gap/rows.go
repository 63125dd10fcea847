package gap

import (
	"context"
	"math"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// Rows is the result of a comparison: the rows that have no receipt, and that the slot will not deliver either.
// Its methods write a [Decision] about them to the ledger, where the leader finds those that it is to publish.
type Rows struct {
	// HasPending means that the slot was seen to hold events, which have no receipts yet.
	HasPending bool

	// NeedsSlot means that the slot has to be created or replaced before any row can be published.
	NeedsSlot bool

	base       Baseline
	scope      Scope
	candidates *candidates

	// ranges says where the rows belong among the events of the slot. It is usually empty.
	ranges []missedRange
}

// Count returns the number of rows of some kinds.
func (r Rows) Count(kinds ...Kind) int64 {
	return r.candidates.count(kinds...)
}

// IsEmpty reports whether there are no found or reported rows.
func (r Rows) IsEmpty() bool {
	return r.candidates.isEmpty()
}

// IsPartial reports whether the comparison has left out the rows before the audit's cursor.
func (r Rows) IsPartial() bool {
	return r.scope.isAfterCursor
}

// Counts counts the events of a decision.
type Counts struct {
	Queued  int64 // queued for the leader to publish
	Skipped int64 // never to be published
	Gap     int64 // left to an operator
	Lost    int64 // deleted from the table without having been published
}

// CountEvents returns what recording a decision would do.
func (r Rows) CountEvents(decided Decision) Counts {
	return Counts{
		Queued:  r.candidates.count(decided.Publish...),
		Skipped: r.candidates.count(decided.Skip...) + r.candidates.count(decided.Accept...),
		Gap:     r.candidates.count(decided.Report...),
		Lost:    r.candidates.count(deleted),
	}
}

// ChangesLedger reports whether recording a decision would make a difference. It does not if an audit
// finds the gap that it has reported a minute ago.
func (r Rows) ChangesLedger(decided Decision) bool {
	hasNewRows := r.candidates.count(Found, Older) > 0
	reportsSameGap := r.CountEvents(decided) == Counts{Gap: r.base.State.GapEvents}

	return hasNewRows || !reportsSameGap
}

// Commit records a decision, and runs finish in the same transaction. It also resets the audit's cursor
// if [Rows.ResetsCursor] says so.
func (r Rows) Commit(ctx context.Context, decided Decision, finish func() error) (Counts, error) {
	w := r.base.workspace

	// The transaction covers every use of the connection.
	err := pgx.BeginFunc(ctx, w.conn, func(pgx.Tx) error {
		if err := r.record(ctx, decided); err != nil {
			return err
		}

		return finish()
	})
	if err != nil {
		return Counts{}, outboxtable.ExplainJoinError(w.conn, err)
	}

	return r.CountEvents(decided), nil
}

// CommitExclusive commits a decision together with the stage that setup has reached. The workspace must
// come from [OpenExclusive].
func (r Rows) CommitExclusive(ctx context.Context, decided Decision, stage ledger.SetupStage) (Counts, error) {
	source := r.base.workspace.ledger.Source

	return r.Commit(ctx, decided, func() error { return source.SaveDecision(ctx, stage, r.base.Fingerprint.RowIdentity) })
}

// record writes the receipts and the gap of a decision, within a transaction of the caller.
func (r Rows) record(ctx context.Context, decided Decision) error {
	if !r.ChangesLedger(decided) {
		return nil
	}

	w := r.base.workspace
	w.progress.Begin("recording event IDs", 0)

	if err := w.ledger.Decisions.SetGap(ctx, r.candidates.ids(decided.Report...)); err != nil {
		return err
	}

	if err := w.ledger.Incidents.Lose(ctx, r.candidates.ids(deleted)); err != nil {
		return err
	}
	if err := w.ledger.Decisions.Skip(ctx, r.candidates.ids(decided.Skip...)); err != nil {
		return err
	}
	if err := w.ledger.Decisions.Accept(ctx, r.candidates.ids(decided.Accept...)); err != nil {
		return err
	}

	// The leader does not publish an event again that has got a receipt since the baseline.
	decided.Request.AfterID = r.base.Head.ID

	if err := r.enqueue(ctx, decided); err != nil || !r.ResetsCursor(decided) {
		return err
	}

	return w.ledger.Source.ForgetAuditCursor(ctx)
}

// enqueue writes the requests for the rows that a decision publishes, and records how far the slot has got.
func (r Rows) enqueue(ctx context.Context, decided Decision) error {
	if r.CountEvents(decided).Queued == 0 {
		return nil
	}

	w := r.base.workspace
	queue := w.ledger.Queue

	if err := w.ledger.Source.RecordRecovery(ctx, w.outbox.Slot); err != nil {
		return err
	}

	if len(r.ranges) == 0 {
		_, err := queue.Enqueue(ctx, decided.Request, r.candidates.ids(decided.Publish...))

		return err
	}

	// The rows of a reported gap can precede the first range.
	ranges := append([]missedRange{{}}, r.ranges...)

	for i, current := range ranges {
		end := int64(math.MaxInt64)
		if i+1 < len(ranges) {
			end = ranges[i+1].First
		}

		request := decided.Request
		request.NotBefore = current.NotBefore

		if _, err := queue.Enqueue(ctx, request, r.candidates.idsInRange(current.First, end, decided.Publish...)); err != nil {
			return err
		}
	}

	return nil
}
