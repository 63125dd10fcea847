package gap

import (
	"context"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
)

// Checklist is a list of rows from which a caller with evidence of its own removes those that it can
// account for.
type Checklist struct {
	candidates *candidates
	pending    eventList
}

// ListAll lists the rows of a scope, even those that have a receipt. It returns once a running leader
// has delivered them, or the slot has been read instead.
func ListAll(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, scope Scope, reporter *progress.Reporter) (Checklist, error) {
	base, err := Begin(ctx, conn, outbox, reporter)
	if err != nil {
		return Checklist{}, err
	}

	c := base.newComparison(scope)

	if err := c.selectRows(ctx, eventid.None); err != nil {
		return Checklist{}, err
	}

	pending, err := c.waitForSlot(ctx, SlotAccess{PeekIfFree: true, AwaitsQueued: true})

	return Checklist{candidates: c.candidates, pending: pending}, err
}

// Count returns the number of remaining rows of some kinds.
func (l Checklist) Count(kinds ...Kind) int64 {
	return l.candidates.count(kinds...)
}

// RuleOut removes the rows of a kind that are among the IDs, and returns their number.
func (l Checklist) RuleOut(ctx context.Context, ids eventid.Query, only Kind) (int64, error) {
	return l.candidates.ruleOut(ctx, ids, only)
}

// RuleOutPending removes the rows whose events the slot holds.
func (l Checklist) RuleOutPending(ctx context.Context) error {
	return l.candidates.ruleOutListed(ctx, l.pending)
}

// List returns the event IDs of the oldest remaining rows.
func (l Checklist) List(ctx context.Context, limit int) ([]string, error) {
	const listSQL = `SELECT event_id FROM pg_temp.outbox_candidate ORDER BY n LIMIT $1`

	rows, _ := l.candidates.conn.Query(ctx, listSQL, limit) // CollectRows returns the error.

	return pgx.CollectRows(rows, pgx.RowTo[string])
}
