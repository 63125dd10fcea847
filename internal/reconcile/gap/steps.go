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

// Selection is the second step of a comparison. Its candidates are usually the rows
// that are not accounted for: they have no receipt in the ledger, and are neither dead letters nor held
// behind one. The rows that an earlier search has left to an operator, the reported gap, are
// candidates again.
//
// On a busy outbox, most candidates are merely still in the replication slot, so nothing can be
// decided before the slot has been [Examined].
type Selection struct {
	*Workspace

	Base       Baseline
	Scope      Scope
	candidates *candidates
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

// SelectUnaccounted selects the rows of a scope that are not accounted for.
func (b Baseline) SelectUnaccounted(ctx context.Context, rows Scope) (Selection, error) {
	s, err := b.selectRows(ctx, rows, b.Ledger.Events.AccountedFor(rows.AfterID))
	if err != nil {
		return Selection{}, err
	}

	// Most candidates were merely in flight, and have got their receipts while the table was read.
	return s, s.ruleOutAccountedForSince(ctx)
}

// SelectAll selects the rows of a scope, even those that have a receipt.
func (b Baseline) SelectAll(ctx context.Context, rows Scope) (Selection, error) {
	return b.selectRows(ctx, rows, eventid.None)
}

// selectRows selects the rows of a scope that are not excluded, oldest first.
func (b Baseline) selectRows(ctx context.Context, rows Scope, excluded eventid.Query) (Selection, error) {
	b.Progress.Begin("reading the table", 0)

	if err := rows.configurePlanner(ctx, b.Conn); err != nil {
		return Selection{}, err
	}

	s := Selection{Workspace: b.Workspace, Base: b, Scope: rows, candidates: newCandidates(b.Conn)}

	statement := b.Table.SQL(selectRowsSQL, "{scope}", rows.condition, "{excluded}", string(excluded))
	if _, err := s.candidates.modify(ctx, statement, rows.args...); err != nil {
		return Selection{}, err
	}

	// After a change of the event ID column, the IDs of the gap may name other rows, or none.
	if b.State.GapEvents == 0 || rows.ignoresGap || !b.HasSameRowIdentity() {
		return s, nil
	}

	if _, err := s.candidates.modify(ctx, b.Table.SQL(selectGapSQL, "{gap}", string(b.Ledger.Events.Gap()))); err != nil {
		return Selection{}, err
	}

	_, err := s.candidates.ruleOut(ctx, excluded, Reported)

	return s, err
}

// ruleOutAccountedForSince removes the candidates that have been accounted for since the baseline.
func (s Selection) ruleOutAccountedForSince(ctx context.Context) error {
	_, err := s.candidates.ruleOut(ctx, s.Ledger.Events.AccountedFor(s.Base.Head.ID), Found, Reported)

	return err
}

// ruleOutUnreceipted removes the candidates that are in the stream although they have no receipt, as when a leader has
// crashed between publishing and recording. The stream may be nil.
//
// Only a UUID counts. Any other ID may belong to another row by now, which is for the next leader to tell.
func (s Selection) ruleOutUnreceipted(ctx context.Context, reader continuity.Stream) error {
	if reader == nil || s.IsEmpty() {
		return nil
	}

	history, err := continuity.Check(ctx, s.Ledger.Log, reader)
	if err != nil {
		return err
	}

	published, err := s.listUnreceipted(ctx, reader, history)
	if err != nil {
		return err
	}

	return s.candidates.ruleOutListed(ctx, published)
}

// listUnreceipted lists the events with a UUID whose messages follow the last intact receipt.
func (s *Workspace) listUnreceipted(ctx context.Context, reader continuity.Stream, history continuity.History) (eventList, error) {
	if history.Stream.Messages == 0 {
		return eventList{}, nil
	}

	s.Progress.Begin("reading the stream", 0)

	return listEvents(ctx, s.Conn, "outbox_published", func(visit slot.Visitor) error {
		return history.ScanUnreceipted(ctx, reader, s.Outbox.Source, func(m *stream.MessageInfo) error {
			if m.HasUUID() && !m.IsForwarded() {
				// This list is only searched by event ID, so the commit LSN is left at zero.
				visit(m.EventID, 0)
			}

			return nil
		})
	})
}

const countRefillSQL = `
	SELECT count(*)
	FROM {outbox} o
	WHERE {row_filter}
	  AND EXISTS (SELECT FROM ({unconfirmed}) event WHERE event.event_id = {event_id} COLLATE "default")
	  AND NOT EXISTS (SELECT FROM ({published}) event WHERE event.event_id = {event_id} COLLATE "default")`

// CountRefill returns how many events a refill publishes: those that the stream has lost, and that still have a row.
func (s *Workspace) CountRefill(ctx context.Context, reader continuity.Stream, history continuity.History) (count int64, err error) {
	published, err := s.listUnreceipted(ctx, reader, history)
	if err != nil {
		return 0, err
	}

	unconfirmed := history.Unconfirmed(s.Ledger.Events)
	statement := s.Table.SQL(countRefillSQL, "{unconfirmed}", string(unconfirmed), "{published}", string(published.ids()))

	if _, err := outboxtable.Join(ctx, s.Conn, statement, nil, &count); err != nil {
		return 0, fmt.Errorf("count rows of %s: %w", s.Outbox.Table, err)
	}

	return count, nil
}

// Count returns the number of candidates of some kinds.
func (s Selection) Count(kinds ...Kind) int64 {
	return s.candidates.count(kinds...)
}

// IsEmpty reports whether there are no candidates.
func (s Selection) IsEmpty() bool {
	return s.candidates.isEmpty()
}

// Examined is the third step of a comparison. By now, the leader has delivered the candidates that were
// merely still in the slot, or the slot has been read and they are listed in pending. The other
// candidates are the gap: rows that the slot has missed.
//
// The slot must be examined after the table. Otherwise a row that is committed in between would have
// no receipt and not be pending, and so seem to be missed.
type Examined struct {
	Selection

	// pending has the events that the slot was seen to hold. It is empty if a leader has passed them all.
	pending eventList

	// ranges says where the missed rows belong among the pending events. It is usually empty.
	ranges []missedRange

	// NeedsSlot means that ExamineSlot has found the slot missing or unusable.
	NeedsSlot bool
}

// WaitForSlot returns once the leader has passed the candidates, or the slot has been read instead.
func (s Selection) WaitForSlot(ctx context.Context, access SlotAccess) (Examined, error) {
	pending, err := s.Slot.wait(ctx, access)

	return Examined{Selection: s, pending: pending}, err
}

// ExamineSlot is like WaitForSlot, but a missing or unusable slot is no error: it sets NeedsSlot.
func (s Selection) ExamineSlot(ctx context.Context) (Examined, error) {
	pending, needsSlot, err := s.Slot.examine(ctx)

	return Examined{Selection: s, pending: pending, NeedsSlot: needsSlot}, err
}

// PeekSlot reads the slot without waiting for the leader, which may be the caller or be waiting for
// it. It first flushes the WAL by writing a barrier, because a slot shows only flushed commits.
func (s Selection) PeekSlot(ctx context.Context, peek PeekFunc) (Examined, error) {
	if _, err := s.Slot.WriteBarrier(ctx); err != nil {
		return Examined{}, err
	}

	pending, err := s.Slot.readPending(ctx, peek)

	return Examined{Selection: s, pending: pending}, err
}

// SkipSlotExamination skips the examination. The caller must know that the slot's contents cannot affect the
// result.
func (s Selection) SkipSlotExamination() Examined {
	return Examined{Selection: s}
}

// NarrowToGap removes the candidates that have been delivered or are going to be. What remains is a gap.
func (e Examined) NarrowToGap(ctx context.Context) (Rows, error) {
	e.Progress.Begin("comparing event IDs", 0)

	if err := e.RuleOutPending(ctx); err != nil {
		return Rows{}, err
	}

	// The leader has written more receipts while the slot was examined.
	if err := e.ruleOutAccountedForSince(ctx); err != nil {
		return Rows{}, err
	}
	if e.candidates.count(Reported) > 0 {
		if _, err := e.candidates.modify(ctx, e.Table.SQL(markDeletedSQL)); err != nil {
			return Rows{}, err
		}
	}

	gap := Rows{
		Workspace:  e.Workspace,
		Base:       e.Base,
		Scope:      e.Scope,
		candidates: e.candidates,
		HasPending: e.pending.count > 0,
		NeedsSlot:  e.NeedsSlot,
		ranges:     e.ranges,
	}
	if e.Scope.AfterID == ledger.FromStart || e.Scope.TrustsAfterID {
		return gap, nil
	}

	// So far, only the receipts after Scope.AfterID have been searched. But an UPDATE can move
	// a row from before the audit's cursor to after it, while its receipt stays behind. So the
	// candidates that are left, usually none, are checked against all receipts.
	_, err := e.candidates.ruleOut(ctx, e.Ledger.Events.AccountedFor(ledger.FromStart), Found, deleted)

	return gap, err
}

// NarrowToGapUsingStream is like NarrowToGap, but a message in the stream counts as a delivery even
// without its receipt. The stream may be nil.
func (e Examined) NarrowToGapUsingStream(ctx context.Context, stream continuity.Stream) (Rows, error) {
	if err := e.ruleOutUnreceipted(ctx, stream); err != nil {
		return Rows{}, err
	}

	return e.NarrowToGap(ctx)
}

// markDeletedSQL marks the candidates that an earlier search has reported to an operator, and whose rows
// have been deleted since.
const markDeletedSQL = `
	UPDATE pg_temp.outbox_candidate c
	SET kind = 'deleted'
	WHERE kind = 'reported' AND (SELECT true FROM {outbox} o WHERE o.{id_column} = c.event_id::{id_type} LIMIT 1) IS NULL`

// RuleOut removes the candidates of a kind that are among the IDs, and returns their number. Together with RuleOutPending
// and List, it takes the place of NarrowToGap for a caller that has evidence of its own.
func (e Examined) RuleOut(ctx context.Context, ids eventid.Query, only Kind) (int64, error) {
	return e.candidates.ruleOut(ctx, ids, only)
}

// RuleOutPending removes the candidates that the slot holds.
func (e Examined) RuleOutPending(ctx context.Context) error {
	return e.candidates.ruleOutListed(ctx, e.pending)
}

// List returns the event IDs of the oldest candidates.
func (e Examined) List(ctx context.Context, limit int) ([]string, error) {
	rows, _ := e.Conn.Query(ctx, `SELECT event_id FROM pg_temp.outbox_candidate ORDER BY n LIMIT $1`, limit) // CollectRows returns the error.

	return pgx.CollectRows(rows, pgx.RowTo[string])
}

// FindGap takes all the steps from a baseline to a gap, for a command that also copes with an unusable slot.
func (b Baseline) FindGap(ctx context.Context, rows Scope, stream continuity.Stream) (Rows, error) {
	selected, err := b.SelectUnaccounted(ctx, rows)
	if err != nil {
		return Rows{}, err
	}

	examinedRows, err := selected.ExamineSlot(ctx)
	if err != nil {
		return Rows{}, err
	}

	return examinedRows.NarrowToGapUsingStream(ctx, stream)
}
