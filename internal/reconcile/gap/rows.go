package gap

import (
	"context"
	"fmt"
	"math"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/republish"
)

// Rows is the result of a comparison: the rows that have no receipt, and that the slot will not deliver either.
// Its methods write a [Decision] about them to the ledger, where the leader finds those that it is to publish.
type Rows struct {
	*Workspace

	Base       Baseline
	Scope      Scope
	candidates *candidates
	ranges     []missedRange

	// HasPending means that the slot was seen to hold events, which have no receipts yet.
	HasPending bool

	// NeedsSlot means that the slot has to be created or replaced before any row can be published.
	NeedsSlot bool
}

// NoGap returns the empty result, for a part of the table that is known to have no undelivered rows.
func (b Baseline) NoGap(rows Scope) Rows {
	return Rows{Workspace: b.Workspace, Base: b, Scope: rows, candidates: newCandidates(b.Conn)}
}

// Count returns the number of rows of some kinds.
func (g Rows) Count(kinds ...Kind) int64 {
	return g.candidates.count(kinds...)
}

// IsEmpty reports whether there are no found or reported rows.
func (g Rows) IsEmpty() bool {
	return g.candidates.isEmpty()
}

// markOlderSQL marks the candidates that are not among the recent rows, which {scope} selects.
const markOlderSQL = `
	UPDATE pg_temp.outbox_candidate c
	SET kind = 'older'
	WHERE kind = 'found'
	  AND NOT EXISTS (SELECT FROM {outbox} o WHERE {scope} AND {event_id} COLLATE "default" = c.event_id)`

// MarkOlder gives the kind Older to the found rows that are not recent.
func (g Rows) MarkOlder(ctx context.Context) error {
	if g.candidates.count(Found) == 0 {
		return nil
	}

	recent, err := g.Base.RecentRows(ctx)
	if err != nil || !recent.IsPartial {
		return err
	}

	_, err = g.candidates.modify(ctx, g.Table.SQL(markOlderSQL, "{scope}", recent.condition), recent.args...)

	return err
}

const (
	// selectChosenSQL gives the table no alias, so that the condition can qualify columns with its name.
	selectChosenSQL = `
		CREATE TABLE pg_temp.outbox_chosen AS
		SELECT {event_id} AS event_id
		FROM (SELECT {id_column} FROM {outbox} WHERE {condition}) o`

	markUnchosenSQL = `
		UPDATE pg_temp.outbox_candidate candidate
		SET kind = 'unchosen'
		WHERE NOT EXISTS (SELECT FROM pg_temp.outbox_chosen chosen WHERE chosen.event_id = candidate.event_id)`
)

// MarkUnchosen gives the kind Unchosen to the candidates that do not match the user's condition.
func (g Rows) MarkUnchosen(ctx context.Context, chosen outboxtable.Condition) error {
	g.Progress.Begin("choosing rows", 0)

	err := pgx.BeginFunc(ctx, g.Conn, func(tx pgx.Tx) error {
		_, err := chosen.Exec(ctx, tx, g.Table, selectChosenSQL)

		return err
	})
	if err != nil {
		return fmt.Errorf("choose rows of %s: %w", g.Outbox.Table, err)
	}

	_, err = g.candidates.modify(ctx, markUnchosenSQL)

	return err
}

// Counts counts the events of a decision.
type Counts struct {
	Queued  int64 // queued for the leader to publish
	Skipped int64 // never to be published
	Gap     int64 // left to an operator
	Lost    int64 // deleted from the table without having been published
}

// CountEvents returns what recording a decision would do.
func (g Rows) CountEvents(decided Decision) Counts {
	return Counts{
		Queued:  g.candidates.count(decided.Publish...),
		Skipped: g.candidates.count(decided.Skip...) + g.candidates.count(decided.Accept...),
		Gap:     g.candidates.count(decided.Report...),
		Lost:    g.candidates.count(deleted),
	}
}

// ChangesLedger reports whether recording a decision would make a difference. It does not if an audit
// finds the gap that it has reported a minute ago.
func (g Rows) ChangesLedger(decided Decision) bool {
	hasNewRows := g.candidates.count(Found, Older) > 0
	reportsSameGap := g.CountEvents(decided) == Counts{Gap: g.Base.State.GapEvents}

	return hasNewRows || !reportsSameGap
}

// Commit records a decision, and runs finish in the same transaction.
func (g Rows) Commit(ctx context.Context, decided Decision, finish func() error) (Counts, error) {
	// The transaction covers every use of the connection.
	err := pgx.BeginFunc(ctx, g.Conn, func(pgx.Tx) error {
		if err := g.record(ctx, decided); err != nil {
			return err
		}

		return finish()
	})
	if err != nil {
		return Counts{}, outboxtable.ExplainJoinError(g.Conn, err)
	}

	return g.CountEvents(decided), nil
}

// CommitExclusive commits a decision together with the stage that setup has reached. The session must
// stem from [OpenExclusive].
func (g Rows) CommitExclusive(ctx context.Context, decided Decision, stage ledger.SetupStage) (Counts, error) {
	return g.Commit(ctx, decided, func() error { return g.Ledger.Source.SaveDecision(ctx, stage, g.Base.Fingerprint.RowIdentity) })
}

// record writes the receipts and the gap of a decision, within a transaction of the caller.
func (g Rows) record(ctx context.Context, decided Decision) error {
	if !g.ChangesLedger(decided) {
		return nil
	}

	g.Progress.Begin("recording event IDs", 0)

	if err := g.Ledger.Decisions.SetGap(ctx, g.candidates.ids(decided.Report...)); err != nil {
		return err
	}

	if err := g.Ledger.Incidents.Lose(ctx, g.candidates.ids(deleted)); err != nil {
		return err
	}
	if err := g.Ledger.Decisions.Skip(ctx, g.candidates.ids(decided.Skip...)); err != nil {
		return err
	}
	if err := g.Ledger.Decisions.Accept(ctx, g.candidates.ids(decided.Accept...)); err != nil {
		return err
	}

	// Until the source has had a slot, the rows without a receipt are its backfill, whichever command or
	// leader finds them.
	if g.Base.State.Stage != ledger.StageReady && decided.Request.Reason == republish.ReasonRecover {
		decided.Request.Reason = republish.ReasonBackfill
	}

	// The leader does not publish an event again that has got a receipt since the baseline.
	decided.Request.AfterID = g.Base.Head.ID

	if err := g.queue(ctx, decided); err != nil {
		return err
	}

	// The rows of a partial scope are after the audit's cursor, so the next audit checks them anyway.
	if g.Scope.IsPartial || g.candidates.count(decided.Publish...) == 0 {
		return nil
	}

	return g.Ledger.Source.ForgetAuditCursor(ctx)
}

// queue writes the requests for the rows that a decision publishes.
func (g Rows) queue(ctx context.Context, decided Decision) error {
	if len(g.ranges) == 0 {
		_, err := g.Ledger.Queue.Enqueue(ctx, decided.Request, g.candidates.ids(decided.Publish...))

		return err
	}

	for i, current := range g.ranges {
		end := int64(math.MaxInt64)
		if i+1 < len(g.ranges) {
			end = g.ranges[i+1].First
		}

		request := decided.Request
		request.NotBefore = current.NotBefore

		if _, err := g.Ledger.Queue.Enqueue(ctx, request, g.candidates.idsInRange(current.First, end, decided.Publish...)); err != nil {
			return err
		}
	}

	return nil
}
