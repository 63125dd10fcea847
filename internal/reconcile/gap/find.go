package gap

import (
	"context"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// Find returns the undelivered rows of a scope, for a command. An unusable slot is no error, but sets
// [Rows.NeedsSlot]. If stream is not nil, a message counts as a delivery even without its receipt.
func (b Baseline) Find(ctx context.Context, scope Scope, stream continuity.Stream) (Rows, error) {
	c, err := b.selectUnaccounted(ctx, scope)
	if err != nil {
		return Rows{}, err
	}

	return c.examineAndNarrow(ctx, stream)
}

// FindBackfill returns the undelivered rows of the whole table, whether or not they have been reported.
// Those that do not match the condition have the kind [Unchosen].
func (b Baseline) FindBackfill(ctx context.Context, chosen outboxtable.Condition) (Rows, error) {
	c, err := b.selectUnaccounted(ctx, Where("true", nil))
	if err != nil {
		return Rows{}, err
	}

	if c.candidates.isEmpty() {
		return c.narrow(ctx, nil)
	}

	missed, err := c.examineAndNarrow(ctx, nil)
	if err != nil {
		return Rows{}, err
	}

	return missed, c.markUnchosen(ctx, chosen)
}

// FindBefore returns the undelivered rows that were committed before a new slot begins. The stream is
// used as in [Baseline.Find].
func (b Baseline) FindBefore(ctx context.Context, draft *slot.Draft, stream continuity.Stream, onlyRecent bool) (_ Rows, err error) {
	scope := WholeTable()
	if onlyRecent && b.State.Stage == ledger.StageReady {
		if scope, err = b.recentRows(ctx); err != nil {
			return Rows{}, err
		}

		// Delivery is waiting, and reading all receipts takes seconds in a large outbox. The audit has made sure that
		// no row after its cursor had an older receipt. But a key that is a time may be one such as
		// updated_at, which moves delivered rows past the cursor afterward.
		scope.trustsAfterID = scope.IsPartial && !b.workspace.table.AuditKey().IsTime
	}

	c, err := b.selectUnaccounted(ctx, scope)
	if err != nil {
		return Rows{}, err
	}

	// Producers have not stopped. The rows that they have committed since the draft began are in it.
	if !c.candidates.isEmpty() {
		err := c.peekSlot(ctx, func(ctx context.Context, _ *pg.Conn, _ definition.Outbox, visit slot.Visitor) error {
			return draft.Peek(ctx, visit)
		})
		if err != nil {
			return Rows{}, err
		}
	}

	return c.narrow(ctx, stream)
}

// FindRecent returns the undelivered recent rows, for a leader that holds the slot but is not reading it
// yet. A decision publishes them in order among the events of the slot.
//
// The deadline applies to reading the table and the slot. Once that work is done, it is not given up.
func (b Baseline) FindRecent(ctx context.Context, deadline time.Time) (Rows, error) {
	readCtx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	scope, err := b.recentRows(readCtx)
	if err != nil {
		return Rows{}, err
	}

	c, err := b.selectUnaccounted(readCtx, scope)
	if err != nil {
		return Rows{}, err
	}

	if c.candidates.count(Found) > 0 {
		if err := c.peekHeldSlot(readCtx); err != nil {
			return Rows{}, err
		}
	}

	ranges, err := c.findMissedRanges(readCtx)
	if err != nil {
		return Rows{}, err
	}

	missed, err := c.narrow(ctx, nil)
	missed.ranges = ranges

	return missed, err
}

// Effort is how much work [Baseline.FindUnaudited] has done.
type Effort struct {
	// Rows is the number of rows checked, and Waited is the time spent waiting for the slot.
	Rows   int64
	Waited time.Duration
}

// FindUnaudited returns the undelivered recent rows. After an interruption it compares the whole table,
// and the other rows have the kind [Older]. On an idle outbox it writes nothing, not even WAL.
func (b Baseline) FindUnaudited(ctx context.Context, access SlotAccess) (_ Rows, effort Effort, err error) {
	scope := WholeTable()
	if !b.IsInterrupted() {
		if scope, err = b.recentRows(ctx); err != nil {
			return Rows{}, effort, err
		}
	}

	var isAccountedFor bool
	if effort.Rows, isAccountedFor, err = b.probe(ctx, scope); err != nil {
		return Rows{}, effort, err
	}

	if isAccountedFor {
		return Rows{Base: b, Scope: scope, candidates: newCandidates(b.workspace.conn)}, effort, nil
	}

	c, err := b.selectUnaccounted(ctx, scope)
	if err != nil {
		return Rows{}, effort, err
	}

	// The rows of the reported gap stay in it until they are accounted for, whatever the slot holds. If there are no
	// others, the barrier would only write WAL on an idle server.
	if c.candidates.count(Found) > 0 {
		waitingSince := time.Now()
		if c.pending, err = c.waitForSlot(ctx, access); err != nil {
			return Rows{}, effort, err
		}

		effort.Waited = time.Since(waitingSince)
	}

	missed, err := c.narrow(ctx, nil)
	if err != nil || !b.IsInterrupted() {
		return missed, effort, err
	}

	return missed, effort, c.markOlder(ctx)
}
