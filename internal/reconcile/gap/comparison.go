package gap

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/store/continuity"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/internal/store/stream"
)

// comparison is the state of one [search], or of a count that shares some of its steps.
type comparison struct {
	*Workspace

	base       Baseline
	scope      Scope
	candidates *candidates

	// pending has the events that the slot was seen to hold. It is empty if a leader has passed them all.
	pending eventList

	// needsSlot and ranges are what else some searches learn from the slot; see [Rows].
	needsSlot bool
	ranges    []missedRange
}

func (b Baseline) newComparison(scope Scope) *comparison {
	return &comparison{Workspace: b.workspace, base: b, scope: scope, candidates: newCandidates(b.workspace.conn)}
}

// result returns the candidates that are left.
func (c *comparison) result() Rows {
	return Rows{HasPending: c.pending.count > 0, NeedsSlot: c.needsSlot, base: c.base, scope: c.scope, candidates: c.candidates, ranges: c.ranges}
}

const (
	// rowsSQL omits a row without an event ID, which the forwarder turns into a dead letter. Unlike EXCEPT,
	// NOT EXISTS spills to disk if there are more IDs than the planner expects.
	//
	// The table and the receipts are read in one snapshot. Otherwise, prune could delete a row and its
	// receipt in between, and the row would look like a gap.
	rowsSQL = `
		FROM {outbox} o
		WHERE {scope} AND {row_filter} AND {event_id} <> ''
		  AND NOT EXISTS (SELECT FROM ({excluded}) event WHERE event.event_id = {event_id} COLLATE "default")`

	selectRowsSQL = `
		INSERT INTO pg_temp.outbox_candidate
		SELECT row_number() OVER (ORDER BY {order}), 'found', {event_id}` + rowsSQL

	// selectGapSQL merges the reported gap into the candidates. Those that are in it change their
	// kind. Its other rows, which are outside the scope or gone, are appended.
	selectGapSQL = `
		WITH gap AS (
			SELECT row_number() OVER () AS n, event_id FROM ({gap}) gap
		), marked AS (
			UPDATE pg_temp.outbox_candidate c SET kind = 'reported' FROM gap WHERE gap.event_id = c.event_id
		)
		INSERT INTO pg_temp.outbox_candidate
		SELECT n + (SELECT coalesce(max(n), 0) FROM pg_temp.outbox_candidate), 'reported', event_id
		FROM gap
		WHERE NOT EXISTS (SELECT FROM pg_temp.outbox_candidate c WHERE c.event_id = gap.event_id)`
)

// selectUnaccounted begins a comparison with the rows of a scope that are not accounted for.
func (b Baseline) selectUnaccounted(ctx context.Context, scope Scope) (*comparison, error) {
	c := b.newComparison(scope)

	if err := c.selectRows(ctx, c.ledger.Events.AccountedFor(scope.afterID)); err != nil {
		return nil, err
	}

	// Most candidates were merely in flight, and have got their receipts while the table was read.
	return c, c.ruleOutAccountedForSince(ctx)
}

// selectRows makes candidates of the rows in the scope that are not excluded, oldest first.
func (c *comparison) selectRows(ctx context.Context, excluded eventid.Query) error {
	c.progress.Begin("reading the table", 0)

	if err := c.preferIndexes(ctx, c.scope.isAfterCursor); err != nil {
		return err
	}

	statement := c.table.SQL(selectRowsSQL, "{scope}", c.scope.condition, "{excluded}", string(excluded))
	if _, err := c.candidates.modify(ctx, statement, c.scope.args...); err != nil {
		return err
	}

	// After a change of the event ID column, the IDs of the gap may name other rows, or none.
	if c.base.State.GapEvents == 0 || !c.scope.includesGap || !c.base.HasSameRowIdentity() {
		return nil
	}

	if _, err := c.candidates.modify(ctx, c.table.SQL(selectGapSQL, "{gap}", string(c.ledger.Events.Gap()))); err != nil {
		return err
	}

	_, err := c.candidates.ruleOut(ctx, excluded, Reported)

	return err
}

// peekSlot reads the slot without waiting for the leader, which may be the caller or be waiting for
// it. It first flushes the WAL by writing a barrier, because a slot shows only flushed commits.
func (c *comparison) peekSlot(ctx context.Context, peek peekFunc) (err error) {
	c.progress.Begin("waiting for the slot", 0)

	if _, err := WriteBarrier(ctx, c.conn); err != nil {
		return err
	}

	c.pending, err = c.readPending(ctx, peek)

	return err
}

// readSlotIfUsable is the step of a command that also copes with an unusable slot.
func readSlotIfUsable(ctx context.Context, c *comparison) (err error) {
	c.pending, c.needsSlot, err = c.examineSlot(ctx)

	return err
}

// markDeletedSQL marks the candidates that an earlier comparison has reported to an operator, and whose
// rows have been deleted since.
const markDeletedSQL = `
	UPDATE pg_temp.outbox_candidate c
	SET kind = 'deleted'
	WHERE kind = 'reported' AND (SELECT true FROM {outbox} o WHERE o.{id_column} = c.event_id::{id_type} LIMIT 1) IS NULL`

// narrow removes the candidates that have been delivered or are going to be.
func (c *comparison) narrow(ctx context.Context, s search) error {
	if err := c.ruleOutUnreceipted(ctx, s.stream); err != nil {
		return err
	}

	c.progress.Begin("comparing event IDs", 0)

	if err := c.candidates.ruleOutListed(ctx, c.pending); err != nil {
		return err
	}

	// The leader has written more receipts while the slot was examined.
	if err := c.ruleOutAccountedForSince(ctx); err != nil {
		return err
	}

	if c.candidates.count(Reported) > 0 {
		if _, err := c.candidates.modify(ctx, c.table.SQL(markDeletedSQL)); err != nil {
			return err
		}
	}

	// So far, only the receipts after the afterID of the scope have been searched. But an UPDATE can move
	// a row from before the audit's cursor to after it, while its receipt stays behind. So the
	// candidates that are left, usually none, are checked against all receipts.
	if c.scope.afterID == ledger.FromStart || s.trustsAfterID {
		return nil
	}

	_, err := c.candidates.ruleOut(ctx, c.ledger.Events.AccountedFor(ledger.FromStart), Found, deleted)

	return err
}

// ruleOutAccountedForSince removes the candidates that have been accounted for since the baseline.
func (c *comparison) ruleOutAccountedForSince(ctx context.Context) error {
	_, err := c.candidates.ruleOut(ctx, c.ledger.Events.AccountedFor(c.base.Head.ID), Found, Reported)

	return err
}

// ruleOutUnreceipted removes the candidates that are in the stream although they have no receipt, as when a leader has
// crashed between publishing and recording. The stream may be nil.
//
// Only a UUID counts. Any other ID may belong to another row by now, which is for the next leader to tell.
func (c *comparison) ruleOutUnreceipted(ctx context.Context, reader continuity.Stream) error {
	if reader == nil || c.candidates.isEmpty() {
		return nil
	}

	history, err := continuity.Check(ctx, c.ledger.Log, reader)
	if err != nil {
		return err
	}

	published, err := c.listUnreceipted(ctx, reader, history)
	if err != nil {
		return err
	}

	return c.candidates.ruleOutListed(ctx, published)
}

// listUnreceipted lists the events with a UUID whose messages follow the last intact receipt.
func (w *Workspace) listUnreceipted(ctx context.Context, reader continuity.Stream, history continuity.History) (eventList, error) {
	if history.Stream.Messages == 0 {
		return eventList{}, nil
	}

	w.progress.Begin("reading the stream", 0)

	return listEvents(ctx, w.conn, "outbox_published", func(visit slot.Visitor) error {
		return history.ScanUnreceipted(ctx, reader, w.outbox.Source, func(m *stream.MessageInfo) error {
			if m.HasUUID() && !m.IsForwarded() {
				// This list is only searched by event ID, so the commit LSN is left at zero.
				visit(m.EventID, 0)
			}

			return nil
		})
	})
}

// markOlderSQL marks the candidates that are not among the recent rows, which {scope} selects.
const markOlderSQL = `
	UPDATE pg_temp.outbox_candidate c
	SET kind = 'older'
	WHERE kind = 'found'
	  AND NOT EXISTS (SELECT FROM {outbox} o WHERE {scope} AND {event_id} COLLATE "default" = c.event_id)`

// markOlder gives the kind Older to the found rows that are not recent.
func markOlder(ctx context.Context, c *comparison) error {
	if c.candidates.count(Found) == 0 {
		return nil
	}

	recent, err := c.base.recentRows(ctx)
	if err != nil || !recent.isAfterCursor {
		return err
	}

	_, err = c.candidates.modify(ctx, c.table.SQL(markOlderSQL, "{scope}", recent.condition), recent.args...)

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

// markUnchosen gives the kind Unchosen to the candidates that do not match the user's condition.
func (c *comparison) markUnchosen(ctx context.Context, chosen outboxtable.Condition) error {
	if c.candidates.isEmpty() {
		return nil
	}

	c.progress.Begin("choosing rows", 0)

	err := pgx.BeginFunc(ctx, c.conn, func(tx pgx.Tx) error {
		_, err := chosen.Exec(ctx, tx, c.table, selectChosenSQL)

		return err
	})
	if err != nil {
		return fmt.Errorf("choose rows of %s: %w", c.outbox.Table, err)
	}

	_, err = c.candidates.modify(ctx, markUnchosenSQL)

	return err
}
