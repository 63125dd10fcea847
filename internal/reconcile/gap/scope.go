package gap

import (
	"context"
	"fmt"
	"strconv"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// Scope is the part of the outbox table that a comparison reads. A periodic audit of a large table, for
// example, reads only "o.id > 5000", and compares those rows only with the newer receipts.
type Scope struct {
	// condition selects rows of the table o.
	condition string
	args      []any

	// includesGap adds the rows of the reported gap, wherever they are, and gives them the kind Reported.
	includesGap bool

	// isAfterCursor means that the condition leaves out the rows that earlier audits have checked.
	isAfterCursor bool

	// afterID spares a search the older receipts: those of the rows are expected to have higher IDs. A row that
	// has none of these is still looked up in all receipts, unless the search trusts the bound.
	afterID int64
}

// WholeTable returns the scope of all rows, and of the reported gap.
func WholeTable() Scope {
	return Scope{condition: "true", includesGap: true}
}

// OnlyGap has no rows other than those of the reported gap.
func OnlyGap() Scope {
	return Scope{condition: "false", includesGap: true}
}

// IgnoringGap returns the rows of the table o that meet a condition, as if no gap had been reported.
func IgnoringGap(condition string, args ...any) Scope {
	return Scope{condition: condition, args: args}
}

// afterCursor returns the rows after the audit's cursor, and the reported gap.
func afterCursor(cursor *ledger.AuditCursor) Scope {
	return Scope{condition: "o." + cursor.Column + " > $1", args: []any{cursor.Key}, includesGap: true, isAfterCursor: true, afterID: cursor.AfterID}
}

const (
	// reachesCursorSQL is false if the table ends before the cursor, as after RESTART IDENTITY.
	reachesCursorSQL = `SELECT coalesce(max(o.{key}) >= $1, false) FROM {outbox} o`

	hasRowsSQL = `SELECT EXISTS (SELECT FROM {outbox})`
)

// recentRows returns the rows after the audit's cursor, the key up to which earlier audits have
// checked the table. It returns the whole table if there is no cursor, or if the cursor no longer fits
// the table.
func (b Baseline) recentRows(ctx context.Context) (Scope, error) {
	w := b.workspace
	key := w.table.AuditKey()
	cursor := b.State.AuditCursor

	if cursor != nil && key != nil && cursor.Column == key.Identifier {
		var reachesCursor bool

		query := w.table.SQL(reachesCursorSQL, "{key}", key.Identifier)
		if err := w.conn.QueryRow(ctx, query, cursor.Key).Scan(&reachesCursor); err != nil {
			return Scope{}, fmt.Errorf("read the end of %s: %w", w.outbox.Table, err)
		}

		if reachesCursor {
			return afterCursor(cursor), nil
		}
	}

	var hasRows bool
	if err := w.conn.QueryRow(ctx, w.table.SQL(hasRowsSQL)).Scan(&hasRows); err != nil {
		return Scope{}, fmt.Errorf("read %s: %w", w.outbox.Table, err)
	}

	// If the table is empty, any row that appears gets its receipt after the head. That spares an
	// application which deletes its rows at once a search of its many receipts.
	scope := WholeTable()
	if !hasRows {
		scope.afterID = b.Head.ID
	}

	return scope, nil
}

// preferIndexes disables or enables sequential scans for the statements that follow. Without
// statistics, the planner expects a third of the rows to follow the audit's cursor, and would scan the
// whole table and ledger every minute.
func (w *Workspace) preferIndexes(ctx context.Context, isPreferred bool) error {
	return pg.Exec(ctx, w.conn, "configure session", `SELECT set_config('enable_seqscan', $1, false)`, strconv.FormatBool(!isPreferred))
}

const (
	countRowsSQL = `SELECT count(*) FROM {outbox} o WHERE {scope}`
	anyRowSQL    = `SELECT` + rowsSQL + ` LIMIT 1`
)

// probe counts the rows of a scope, and reports whether they are all known to be accounted for: recorded in
// the ledger or among the dead letters. It is a read-only shortcut. The full comparison creates a
// temporary table, and so writes WAL on an idle server.
func (b Baseline) probe(ctx context.Context, scope Scope) (count int64, isAccountedFor bool, err error) {
	w := b.workspace

	if err := w.preferIndexes(ctx, scope.isAfterCursor); err != nil {
		return 0, false, err
	}

	if _, err := outboxtable.Join(ctx, w.conn, w.table.SQL(countRowsSQL, "{scope}", scope.condition), scope.args, &count); err != nil {
		return 0, false, fmt.Errorf("count rows of %s: %w", w.outbox.Table, err)
	}

	// The result is going to be written anyway.
	if b.IsInterrupted() || b.State.GapEvents > 0 {
		return count, false, nil
	}

	statement := w.table.SQL(anyRowSQL, "{scope}", scope.condition, "{excluded}", string(w.ledger.Events.AccountedFor(scope.afterID)))

	unaccounted, err := outboxtable.Join(ctx, w.conn, statement, scope.args)
	if err != nil {
		return 0, false, fmt.Errorf("compare event IDs: %w", err)
	}

	return count, unaccounted == 0, nil
}

const hasEarlyReceiptSQL = `
	SELECT FROM {outbox} o
	WHERE o.{key} > $1
	  AND EXISTS (SELECT FROM ({recorded}) event WHERE event.event_id = {event_id} COLLATE "default")
	LIMIT 1`

// VerifyCursor returns the audit's next cursor with an AfterID that precedes the receipts of all rows after its key.
// It reads only the receipts that the comparison has read.
//
// The proposed AfterID usually does. But a row that is dated next year stays after every cursor, and a commit that
// waits for a standby server can get its receipt before its row is visible. If there is such a row, the cursor
// keeps the AfterID of the comparison, which has been verified in the same way.
func (r Rows) VerifyCursor(ctx context.Context, next ledger.AuditCursor) (*ledger.AuditCursor, error) {
	w := r.base.workspace

	// The rows after a cursor are few, even if the comparison has read the whole table.
	if err := w.preferIndexes(ctx, true); err != nil {
		return nil, err
	}

	recorded := w.ledger.Events.RecordedBetween(r.scope.afterID, next.AfterID)
	statement := w.table.SQL(hasEarlyReceiptSQL, "{key}", next.Column, "{recorded}", string(recorded))

	early, err := outboxtable.Join(ctx, w.conn, statement, []any{next.Key})
	if err != nil {
		return nil, fmt.Errorf("compare event IDs: %w", err)
	}

	if early > 0 {
		next.AfterID = r.scope.afterID
	}

	return &next, w.preferIndexes(ctx, r.scope.isAfterCursor)
}
