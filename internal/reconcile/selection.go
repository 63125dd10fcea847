package reconcile

import (
	"context"
	"fmt"
	"strconv"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// selection is the second step of a comparison: the rows that might be missing. On a busy outbox, most of them
// are merely on their way, so nothing can be decided before the slot has been [examined].
type selection struct {
	*workspace

	base       baseline
	scope      scope
	candidates *candidates
}

// selectNothing returns a selection without candidates. It runs no statement.
func (b baseline) selectNothing(rows scope) selection {
	return selection{workspace: b.workspace, base: b, scope: rows, candidates: newCandidates(b.conn)}
}

const (
	// rowsSQL omits a row without an event ID, which the forwarder turns into a dead letter. Unlike EXCEPT,
	// NOT EXISTS spills to disk if there are more IDs than the planner expects.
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

// selectRows selects the rows of a scope that are not excluded, oldest first.
func (b baseline) selectRows(ctx context.Context, rows scope, excluded ledger.IDs) (selection, error) {
	b.progress.Begin("reading the table", 0)

	if err := rows.enter(ctx, b.conn); err != nil {
		return selection{}, err
	}

	s := b.selectNothing(rows)

	statement := b.table.SQL(selectRowsSQL, "{scope}", rows.condition, "{excluded}", string(excluded))
	if _, err := s.candidates.modify(ctx, statement, rows.args...); err != nil {
		return selection{}, err
	}

	// After a change of the event ID column, the IDs of the gap may name other rows, or none.
	if b.state.GapEvents == 0 || rows.ignoresGap || !b.hasSameRowIdentity() {
		return s, nil
	}

	if _, err := s.candidates.modify(ctx, b.table.SQL(selectGapSQL, "{gap}", string(b.ledger.Events.Gap()))); err != nil {
		return selection{}, err
	}

	_, err := s.candidates.ruleOut(ctx, excluded, reported)

	return s, err
}

// selectUnsettled selects the rows of a scope that are not settled.
func (b baseline) selectUnsettled(ctx context.Context, rows scope) (selection, error) {
	if b.hasFormerTable() {
		return b.selectUnsettledInNewTable(ctx)
	}

	s, err := b.selectRows(ctx, rows, b.ledger.Events.Settled(rows.afterID))
	if err != nil {
		return selection{}, err
	}

	// Most candidates were merely in flight, and have got their receipts while the table was read.
	return s, s.ruleOutSettledSince(ctx)
}

// ruleOutSettledSince removes the candidates that have been settled since the baseline.
func (s selection) ruleOutSettledSince(ctx context.Context) error {
	// A leader may be publishing the last events of the former table. A receipt for its event 7 says nothing
	// about row 7 of this one.
	if s.base.hasFormerTable() {
		return nil
	}

	_, err := s.candidates.ruleOut(ctx, s.ledger.Events.Settled(s.base.head.ID), found, reported)

	return err
}

// ruleOutUnreceipted removes the candidates whose messages follow the newest valid receipt. A leader has
// published them, but their receipt was not written or was lost in a failover. The stream may be nil.
func (s selection) ruleOutUnreceipted(ctx context.Context, stream ledger.Stream) error {
	if stream == nil || s.candidates.isEmpty() || s.base.hasFormerTable() {
		return nil
	}

	published, err := listUnreceipted(ctx, s.workspace, stream)
	if err != nil {
		return err
	}

	return s.candidates.ruleOutListed(ctx, published)
}

// scope is a part of the table, together with the part of the ledger that should name its rows.
type scope struct {
	// condition selects rows of the table o.
	condition string
	args      []any

	// afterID spares a search the older receipts: those of the rows are expected to have higher IDs.
	afterID int64

	// isPartial means that there may be rows outside the scope.
	isPartial bool

	// ignoresGap leaves out the reported gap, which is otherwise included wherever its rows are.
	ignoresGap bool
}

func wholeTable() scope {
	return scope{condition: "true"}
}

// wholeTableIgnoringGap treats the rows of the reported gap like any others.
func wholeTableIgnoringGap() scope {
	return scope{condition: "true", ignoresGap: true}
}

// onlyGap has no rows other than those of the reported gap.
func onlyGap() scope {
	return scope{condition: "false"}
}

const (
	// reachesCursorSQL is false if the table ends before the cursor, as after RESTART IDENTITY.
	reachesCursorSQL = `SELECT coalesce(max(o.{key}) >= $1, false) FROM {outbox} o`

	hasRowsSQL = `SELECT EXISTS (SELECT FROM {outbox})`
)

// recentRows returns the rows after the stored cursor, or the whole table if there is none that applies.
func (b baseline) recentRows(ctx context.Context) (scope, error) {
	key := b.table.AuditKey()
	cursor := b.state.AuditCursor

	if cursor != nil && key != nil && cursor.Column == key.Identifier {
		var reachesCursor bool

		query := b.table.SQL(reachesCursorSQL, "{key}", key.Identifier)
		if err := b.conn.QueryRow(ctx, query, cursor.Key).Scan(&reachesCursor); err != nil {
			return scope{}, fmt.Errorf("read the end of %s: %w", b.outbox.Table, err)
		}

		if reachesCursor {
			return scope{condition: "o." + key.Identifier + " > $1", args: []any{cursor.Key}, afterID: cursor.AfterID, isPartial: true}, nil
		}
	}

	var hasRows bool
	if err := b.conn.QueryRow(ctx, b.table.SQL(hasRowsSQL)).Scan(&hasRows); err != nil {
		return scope{}, fmt.Errorf("read %s: %w", b.outbox.Table, err)
	}

	// If the table is empty, any row that appears gets its receipt after the head. That spares an
	// application which deletes its rows at once a search of its many receipts.
	s := wholeTable()
	if !hasRows {
		s.afterID = b.head.ID
	}

	return s, nil
}

// enter prepares the statements that read a scope. Without statistics, the planner expects a third of the
// rows to follow the audit's cursor, and would scan the whole table and ledger every minute.
func (s scope) enter(ctx context.Context, conn *pg.Conn) error {
	return pg.Exec(ctx, conn, "configure session", `SELECT set_config('enable_seqscan', $1, false)`, strconv.FormatBool(!s.isPartial))
}
