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
//
// The rows of the reported gap are normally checked again, even if they do not match the condition.
type Scope struct {
	// condition selects rows of the table o.
	condition string
	args      []any

	// AfterID spares a search the older receipts: those of the rows are expected to have higher IDs. A row that
	// has none of these is still looked up in all receipts, unless the search trusts the bound.
	AfterID int64

	// IsPartial means that there may be rows outside the scope.
	IsPartial bool

	// ignoresGap leaves out the reported gap, which is otherwise included wherever its rows are.
	ignoresGap bool
}

// WholeTable returns the scope of all rows.
func WholeTable() Scope {
	return Scope{condition: "true"}
}

// OnlyGap has no rows other than those of the reported gap.
func OnlyGap() Scope {
	return Scope{condition: "false"}
}

// Where returns the rows of the table o that meet a condition, whether or not they are in the reported gap.
func Where(condition string, args []any) Scope {
	return Scope{condition: condition, args: args, ignoresGap: true}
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
			return Scope{condition: "o." + key.Identifier + " > $1", args: []any{cursor.Key}, AfterID: cursor.AfterID, IsPartial: true}, nil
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
		scope.AfterID = b.Head.ID
	}

	return scope, nil
}

// configurePlanner disables sequential scans for a partial scope, and enables them otherwise. Without
// statistics, the planner expects a third of the rows to follow the audit's cursor, and would scan the
// whole table and ledger every minute.
func (s Scope) configurePlanner(ctx context.Context, conn *pg.Conn) error {
	return pg.Exec(ctx, conn, "configure session", `SELECT set_config('enable_seqscan', $1, false)`, strconv.FormatBool(!s.IsPartial))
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

	if err := scope.configurePlanner(ctx, w.conn); err != nil {
		return 0, false, err
	}

	if _, err := outboxtable.Join(ctx, w.conn, w.table.SQL(countRowsSQL, "{scope}", scope.condition), scope.args, &count); err != nil {
		return 0, false, fmt.Errorf("count rows of %s: %w", w.outbox.Table, err)
	}

	// The result is going to be written anyway.
	if b.IsInterrupted() || b.State.GapEvents > 0 {
		return count, false, nil
	}

	statement := w.table.SQL(anyRowSQL, "{scope}", scope.condition, "{excluded}", string(w.ledger.Events.AccountedFor(scope.AfterID)))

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

// HasEarlyReceipt reports whether a row after a cursor's key has its receipt before the cursor's AfterID. It reads only
// the receipts that a comparison of the given rows has read.
func (b Baseline) HasEarlyReceipt(ctx context.Context, cursor ledger.AuditCursor, compared Scope) (bool, error) {
	w := b.workspace

	// The rows after a cursor are few, and have to be found by the index.
	if err := (Scope{IsPartial: true}).configurePlanner(ctx, w.conn); err != nil {
		return false, err
	}

	recorded := w.ledger.Events.RecordedBetween(compared.AfterID, cursor.AfterID)
	statement := w.table.SQL(hasEarlyReceiptSQL, "{key}", cursor.Column, "{recorded}", string(recorded))

	rows, err := outboxtable.Join(ctx, w.conn, statement, []any{cursor.Key})
	if err != nil {
		return false, fmt.Errorf("compare event IDs: %w", err)
	}

	return rows > 0, compared.configurePlanner(ctx, w.conn)
}
