package ledger

import (
	"context"
)

// Suppose that receipts 1 to 9 are stored, and a power failure of NATS takes the messages of 8 and 9. The
// [Continuity] then has 7 as Valid and 9 as Newest. The log never gets shorter, because its numbers fence
// off former leaders. Instead, 8 and 9 become owed, and an empty receipt 10 repeats the mark of 7:
//
//	before  7 stored   8 stored   9 stored
//	after   7 stored   8 owed     9 owed     10 stored, with the mark of 7
//
// The leader continues from that mark, and publishes the owed events at their former positions.

// Rewound returns the empty receipt with which the log continues once the receipts after c.Valid
// have become [Owed] or [Skipped].
func (c Continuity) Rewound(state State) Receipt {
	r := Receipt{Number: c.Newest.Number + 1, Mark: c.Valid.Mark, IdleAt: c.Valid.IdleAt}

	// If the message of the mark is gone too, as after a purge, the ID of the server that has failed must
	// not stay in the mark. The next check would find the message [Vanished], and rewind again.
	//
	// A message that is there keeps the ID, because it may not be on disk: a leader may have restored it a
	// moment ago, before a failover of PostgreSQL lost the receipt for that.
	if !c.isValidKept {
		r.Mark.ServerID = ""
	}

	// An operator has given up the events of a recreated stream. The slot sends the last of them again if
	// their leader did not confirm them, so the position must not go back.
	if state == Skipped {
		r.Mark.SystemID = c.Newest.Mark.SystemID
		r.Mark.Position = c.Newest.Mark.Position
		r.Mark.EventID = c.Newest.Mark.EventID
	}

	return r
}

const (
	// The leader reports an owed event without a row as lost, unless its receipt is marked as pruned. That
	// excuse holds when a new stream is filled ($5), which is expected to get only the remaining rows. It does
	// not hold after a rollback, where the message that justified the deletion has been taken back.
	rewindSQL = `
		UPDATE {schema}.outbox_receipt
		SET state = $2::text, pruned = pruned AND $5,
		    accepted_at = CASE WHEN $2::text = 'skipped' THEN now() END,
		    accepted_by = CASE WHEN $2::text = 'skipped' THEN session_user END
		WHERE source = $1 AND state = 'stored' AND number > $3 AND number <= $4`

	restartAuditSQL = `
		UPDATE {schema}.outbox_source
		SET audit_cursor = NULL, audit_revision = audit_revision + 1
		WHERE source = $1`
)

// Rewind atomically makes the receipts after c.Valid [Owed] or [Skipped], and appends c.Rewound(state).
// It returns [ErrConflict] if a receipt has been written since c was checked.
func (l Log) Rewind(ctx context.Context, c Continuity, state State) error {
	return l.inTx(ctx, func(tx Ledger) error {
		isRefill := c.Outcome == Recreated
		if err := tx.exec(ctx, "rewind receipts", rewindSQL, l.source, state, c.Valid.Number, c.Newest.Number, isRefill); err != nil {
			return err
		}

		if err := tx.Log.Append(ctx, c.Rewound(state)); err != nil {
			return err
		}

		return tx.exec(ctx, "reset the audit", restartAuditSQL, l.source)
	})
}
