package reconcile

import (
	"context"
	"fmt"
	"strconv"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// scope is the part of the outbox table that a search for undelivered rows reads. A periodic audit of
// a large table, for example, reads only "o.id > 5000", and compares those rows only with the newer
// receipts, the ledger's records of deliveries.
//
// The reported gap consists of the undelivered rows that an earlier search has left to an operator.
// They are normally checked again, even if they do not match the condition.
type scope struct {
	// condition selects rows of the table o.
	condition string
	args      []any

	// afterID spares a search the older receipts: those of the rows are expected to have higher IDs. A row that
	// has none of these is still looked up in all receipts, unless trustsAfterID is set.
	afterID       int64
	trustsAfterID bool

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

// recentRows returns the rows after the audit's cursor, the key up to which earlier audits have
// checked the table. It returns the whole table if there is no cursor, or if the cursor no longer fits
// the table.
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

// configurePlanner disables sequential scans for a partial scope, and enables them otherwise. Without
// statistics, the planner expects a third of the rows to follow the audit's cursor, and would scan the
// whole table and ledger every minute.
func (s scope) configurePlanner(ctx context.Context, conn *pg.Conn) error {
	return pg.Exec(ctx, conn, "configure session", `SELECT set_config('enable_seqscan', $1, false)`, strconv.FormatBool(!s.isPartial))
}
