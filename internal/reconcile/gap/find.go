package gap

import (
	"context"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// search describes one way of finding undelivered rows. Every search takes the same steps:
//
//  1. Select the candidates, which are the rows that are not accounted for: they have no receipt,
//     and are neither dead letters nor held behind one. The rows of the reported gap are candidates again.
//  2. Find out what the slot holds. On a busy outbox, that is most of the candidates.
//  3. Narrow the candidates to those that are neither delivered by now nor in the slot.
type search struct {
	scope Scope

	// readSlot takes step 2. If readsSlotFor lists any kinds, the step is skipped unless there is such a candidate.
	readSlot     step
	readsSlotFor []Kind

	// stream, if not nil, makes a message count as a delivery even without its receipt.
	stream continuity.Stream

	// trustsAfterID spares step 3 the receipts before the afterID of the scope.
	trustsAfterID bool

	// classify, if not nil, gives other kinds to some of the candidates that are left after step 3.
	classify step
}

// step is a part of a comparison that differs between searches.
type step func(context.Context, *comparison) error

// find takes the steps of a search. The slot must be read after the table. Otherwise a row that is committed in
// between would have no receipt and not be pending, and so seem to be missed.
func (b Baseline) find(ctx context.Context, s search) (Rows, error) {
	c, err := b.selectUnaccounted(ctx, s.scope)
	if err != nil {
		return Rows{}, err
	}

	if len(s.readsSlotFor) == 0 || c.candidates.count(s.readsSlotFor...) > 0 {
		if err := s.readSlot(ctx, c); err != nil {
			return Rows{}, err
		}
	}

	err = c.narrow(ctx, s)
	if err == nil && s.classify != nil {
		err = s.classify(ctx, c)
	}

	return c.result(), err
}

// Find returns the undelivered rows of a scope, for a command. An unusable slot is no error, but sets
// [Rows.NeedsSlot]. If stream is not nil, a message counts as a delivery even without its receipt.
// A decision publishes the rows in order among the events of the slot.
func (b Baseline) Find(ctx context.Context, scope Scope, stream continuity.Stream) (Rows, error) {
	return b.find(ctx, search{scope: scope, readSlot: readSlotAndRanges, stream: stream})
}

// FindBackfill returns the undelivered rows of the whole table, whether or not they have been reported.
// Those that do not match the condition have the kind [Unchosen]. A workspace can do this only once.
func (b Baseline) FindBackfill(ctx context.Context, chosen outboxtable.Condition) (Rows, error) {
	classify := func(ctx context.Context, c *comparison) error { return c.markUnchosen(ctx, chosen) }

	return b.find(ctx, search{scope: IgnoringGap("true"), readSlot: readSlotIfUsable, readsSlotFor: []Kind{Found}, classify: classify})
}

// FindBefore returns the undelivered rows that were committed before a new slot begins. The stream is
// used as in [Baseline.Find].
func (b Baseline) FindBefore(ctx context.Context, draft *slot.Draft, stream continuity.Stream, onlyRecent bool) (_ Rows, err error) {
	// Producers have not stopped. The rows that they have committed since the draft began are in it.
	readDraft := func(ctx context.Context, c *comparison) error {
		return c.peekSlot(ctx, func(ctx context.Context, _ *pg.Conn, _ definition.Outbox, visit slot.Visitor) error {
			return draft.Peek(ctx, visit)
		})
	}

	s := search{scope: WholeTable(), readSlot: readDraft, readsSlotFor: []Kind{Found, Reported}, stream: stream}

	if onlyRecent && b.State.Stage == ledger.StageReady {
		if s.scope, err = b.recentRows(ctx); err != nil {
			return Rows{}, err
		}

		// Delivery is waiting, and reading all receipts takes seconds in a large outbox. The audit has made sure that
		// no row after its cursor had an older receipt. But a key that is a time may be one such as
		// updated_at, which moves delivered rows past the cursor afterward.
		s.trustsAfterID = s.scope.isAfterCursor && !b.workspace.table.AuditKey().IsTime
	}

	return b.find(ctx, s)
}

// FindRecent returns the undelivered recent rows, for a leader that holds the slot but is not reading it
// yet. A decision publishes them in order among the events of the slot.
//
// The events that commit before fromLSN count as missed even if the slot holds them, because the leader omits them.
func (b Baseline) FindRecent(ctx context.Context, fromLSN pglogrepl.LSN) (Rows, error) {
	scope, err := b.recentRows(ctx)
	if err != nil {
		return Rows{}, err
	}

	readSlot := func(ctx context.Context, c *comparison) error { return c.readHeldSlot(ctx, fromLSN) }

	return b.find(ctx, search{scope: scope, readSlot: readSlot, readsSlotFor: []Kind{Found}})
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
	waitForLeader := func(ctx context.Context, c *comparison) (err error) {
		waitingSince := time.Now()
		c.pending, err = c.waitForSlot(ctx, access)
		effort.Waited = time.Since(waitingSince)

		return err
	}

	// The rows of the reported gap stay in it until they are accounted for, whatever the slot holds. If there are no
	// others, the barrier would only write WAL on an idle server.
	s := search{scope: WholeTable(), readSlot: waitForLeader, readsSlotFor: []Kind{Found}}

	if b.IsInterrupted() {
		s.classify = markOlder
	} else if s.scope, err = b.recentRows(ctx); err != nil {
		return Rows{}, effort, err
	}

	var isAccountedFor bool
	if effort.Rows, isAccountedFor, err = b.probe(ctx, s.scope); err != nil || isAccountedFor {
		return b.newComparison(s.scope).result(), effort, err
	}

	missed, err := b.find(ctx, s)

	return missed, effort, err
}
