package gap

import (
	"context"
	"fmt"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
)

// readHeldSlot is the step of a caller that holds the slot, and so can read only a copy. It also finds
// out where the missed rows belong among the events.
func (c *comparison) readHeldSlot(ctx context.Context, fromLSN pglogrepl.LSN) error {
	err := c.peekSlot(ctx, startingAt(fromLSN, slot.PeekCopy))
	if isBroken(err) {
		err = c.peekBrokenSlot(ctx, fromLSN)
	}
	if err != nil {
		return err
	}

	return c.findRanges(ctx)
}

// readSlotAndRanges is like readSlotIfUsable, but also finds out where the missed rows belong among the events.
func readSlotAndRanges(ctx context.Context, c *comparison) error {
	if err := readSlotIfUsable(ctx, c); err != nil {
		return err
	}

	return c.findRanges(ctx)
}

// findRanges places the missed rows among the events that the slot holds, if there are any.
func (c *comparison) findRanges(ctx context.Context) error {
	if c.pending.count == 0 {
		return nil
	}

	if _, err := outboxtable.Join(ctx, c.conn, c.table.SQL(missedRangesSQL), []any{maxMissedRanges}, &c.ranges); err != nil {
		return fmt.Errorf("order the missed rows: %w", err)
	}

	return nil
}

// startingAt makes a peek leave out the events that commit before an LSN.
func startingAt(lsn pglogrepl.LSN, peek peekFunc) peekFunc {
	return func(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, visit slot.Visitor) error {
		return peek(ctx, conn, outbox, func(eventID string, commitLSN pglogrepl.LSN) {
			if commitLSN >= lsn {
				visit(eventID, commitLSN)
			}
		})
	}
}

// isBroken reports whether the leader will fail with the same error, once it has published what the slot can deliver.
func isBroken(err error) bool {
	return fault.NeedsNewSlot(err) || slot.IsUnreadable(err)
}

// ruleOutNewerSQL removes the candidates that are newer than every event in the slot.
const ruleOutNewerSQL = `
	DELETE FROM pg_temp.outbox_candidate
	WHERE kind = 'found'
	  AND n > (SELECT coalesce(max(c.n), 0)
	           FROM pg_temp.outbox_candidate c
	           JOIN pg_temp.outbox_pending p USING (event_id)
	           WHERE c.kind = 'found')`

// peekBrokenSlot examines a slot that the server can decode only up to some point, as after its publication was
// dropped. The leader publishes the events up to that point before the slot is replaced, so the rows that the slot
// has missed earlier have to be queued now. Newer rows are left to the replacement.
func (c *comparison) peekBrokenSlot(ctx context.Context, fromLSN pglogrepl.LSN) error {
	err := c.peekSlot(ctx, func(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, visit slot.Visitor) error {
		if err := startingAt(fromLSN, slot.PeekDeliverableCopy)(ctx, conn, outbox, visit); !isBroken(err) {
			return err
		}

		return nil
	})
	if err != nil {
		return err
	}

	_, err = c.candidates.modify(ctx, ruleOutNewerSQL)

	return err
}

// missedRange is a run of missed rows that belongs between two events of the slot. If the slot holds rows 1 to 3
// and 7 to 9, then rows 4 to 6 are one range, and rows 10 to 12 are another.
type missedRange struct {
	// First is the column n of the first candidate in the range, which ends where the next one begins.
	First int64

	// NotBefore follows the commit of the event that precedes the range. It is zero if there is no such event.
	NotBefore pglogrepl.LSN
}

// maxMissedRanges limits the work of the leader, which pauses at each range. The last range takes all remaining rows.
const maxMissedRanges = 100

// missedRangesSQL returns up to $1 values of [missedRange] as JSON, oldest first. It joins the candidates c, whose n is their
// place in the table, with the slot's events p, whose n is their place in the slot. A missed row belongs just
// before the first event that is newer. For the example of [missedRange], merged has:
//
//	n           1    2    3    4    5    6    7    8    9    10   11   12
//	commit_lsn  104  112  120                 200  208  216
//	not_before                 121  121  121                 217  217  217
//
// A request follows the commits before its LSN, so 121 includes the commit at 120. An event counts as no older
// than any event before it in the slot, because transactions can commit in another order than they insert.
//
// An event that has a row but is no candidate is left out. It either has a receipt already, as after
// a crash, or was committed just now, and says nothing about the order. One without a row counts as
// older, because it is taken to be from a table that this one has replaced.
const missedRangesSQL = `
	WITH missed AS (
		SELECT n
		FROM pg_temp.outbox_candidate c
		WHERE kind = 'found' AND NOT EXISTS (SELECT FROM pg_temp.outbox_pending p WHERE p.event_id = c.event_id)
	), event AS (
		SELECT max(coalesce(c.n, 0)) OVER (ORDER BY p.n) AS n, commit_lsn
		FROM pg_temp.outbox_pending p
		LEFT JOIN pg_temp.outbox_candidate c ON c.event_id = p.event_id AND kind = 'found'
		WHERE c.n IS NOT NULL
		   OR (SELECT true FROM {outbox} o WHERE o.{id_column} = nullif(p.event_id, '')::{id_type} LIMIT 1) IS NULL
	), merged AS (
		SELECT n, commit_lsn, coalesce(max(commit_lsn) OVER (ORDER BY n) + 1, 0) AS not_before
		FROM (SELECT n, commit_lsn FROM event UNION ALL SELECT n, NULL FROM missed) event_or_missed
	), missed_range AS (
		SELECT min(n) AS first, not_before
		FROM merged
		WHERE commit_lsn IS NULL
		GROUP BY not_before
		ORDER BY not_before
		LIMIT $1
	)
	SELECT coalesce(jsonb_agg(jsonb_build_object('First', first, 'NotBefore', not_before) ORDER BY first), '[]')
	FROM missed_range`
