package ledger

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Search finds what the receipts say about single events.
//
// The ledger has no index of event IDs, but it is ordered by time, and a receipt usually follows its rows closely.
// A search for a row begins there, and reads the whole ledger only as a last resort. An event without a row gives
// no such clue, so only the two ends of the ledger are searched for it.
type Search struct{ store }

const (
	// searchPageSize is the number of receipt IDs that one statement of an unbounded search covers.
	searchPageSize = 5000

	// These bound a search by its cost; see windowEndSQL. A million take about 200 milliseconds.
	nearbyCost = 50_000
	endCost    = 500_000

	// maxWindows limits the searches by time. For more scattered rows, one pass over the ledger is cheaper.
	maxWindows = 20

	// rowClockSkew allows for a producer whose clock is ahead of PostgreSQL's.
	rowClockSkew = time.Second
)

// Insertion says when an outbox row was written. It is zero if there is no row.
type Insertion struct {
	// XID is the transaction that wrote the row last. An update or a restore changes it.
	XID uint64

	// Time is what the row says, or zero. The producer may have chosen it freely.
	Time time.Time
}

// FindSince searches the receipts that can be those of the events' rows, from the cheapest step on:
//
//  1. the [exceptions], which have an index;
//  2. the ordinary receipts just after the time of each row;
//  3. all ordinary receipts that were written after the row's transaction began.
//
// A row that has been updated may have an earlier receipt; see [Search.FindAnywhere].
func (s Search) FindSince(ctx context.Context, eventIDs []string, rows map[string]Insertion) (Mentions, error) {
	found := Mentions{}

	head, err := s.ledger().Log.Head(ctx)
	if err != nil {
		return nil, err
	}

	if err := s.addMentions(ctx, found, exceptions, 0, head.ID, eventIDs); err != nil {
		return nil, err
	}

	wanted := slices.DeleteFunc(found.unsettled(eventIDs), func(id string) bool { return rows[id].XID == 0 })
	slices.SortFunc(wanted, func(a, b string) int { return cmp.Compare(rows[a].XID, rows[b].XID) })

	ordinary := Mentions{}
	if err := s.findByTime(ctx, ordinary, wanted, rows, head.ID); err != nil {
		return nil, err
	}

	wanted = ordinary.unsettled(wanted)

	// After TRUNCATE ... RESTART IDENTITY, a receipt for ID 7 may be that of an earlier row 7. Only one that was
	// written after the row can be its own.
	precedesRow := func(id string, m Mention) bool { return m.State == Stored && m.writer < rows[id].XID }
	maps.DeleteFunc(ordinary, precedesRow)

	// The time of a row may be missing or wrong. Its transaction ID is not: read on from the first receipt
	// that was written after the oldest of the remaining rows.
	for nextID := int64(0); len(wanted) > 0 && nextID <= head.ID; nextID += searchPageSize {
		followsRow := func(xid uint64, _ time.Time) bool { return xid >= rows[wanted[0]].XID }

		if nextID, err = s.firstWritten(ctx, followsRow, nextID, head.ID); err != nil {
			return nil, err
		}

		if err := s.addMentions(ctx, ordinary, allReceipts, nextID, nextID+searchPageSize-1, wanted); err != nil {
			return nil, err
		}

		maps.DeleteFunc(ordinary, precedesRow)
		wanted = ordinary.unsettled(wanted)
	}

	for _, m := range ordinary {
		found.add(m)
	}

	return found, nil
}

// findByTime looks for each event that is not settled yet among the first receipts after the time of its row.
func (s Search) findByTime(ctx context.Context, found Mentions, eventIDs []string, rows map[string]Insertion, headID int64) error {
	dated := slices.DeleteFunc(found.unsettled(eventIDs), func(id string) bool { return rows[id].Time.IsZero() })
	slices.SortFunc(dated, func(a, b string) int { return rows[a].Time.Compare(rows[b].Time) })

	nextID := int64(0)

	for range maxWindows {
		if len(dated) == 0 || nextID > headID {
			break
		}

		since := rows[dated[0]].Time.Add(-rowClockSkew)
		followsRow := func(_ uint64, at time.Time) bool { return !at.Before(since) }

		firstID, err := s.firstWritten(ctx, followsRow, nextID, headID)
		if err != nil {
			return err
		}

		lastID := headID
		if err := s.scanFirst(ctx, windowEndSQL, []any{s.source, firstID, nearbyCost}, &lastID); err != nil {
			return err
		}

		if err := s.addMentions(ctx, found, allReceipts, firstID, lastID, dated); err != nil {
			return err
		}

		dated = found.unsettled(dated[1:])
		nextID = lastID + 1
	}

	return nil
}

// windowEndSQL returns the receipt at which those from ID $2 on exceed the cost $3, if they do, and
// windowStartSQL does the same backwards. Reading a receipt costs as much as comparing ten event IDs.
const (
	windowEndSQL = `
		SELECT id
		FROM (SELECT id, sum(events + 10) OVER (ORDER BY id ROWS UNBOUNDED PRECEDING) AS cost
		      FROM {schema}.outbox_receipt
		      WHERE source = $1 AND id >= $2) receipt
		WHERE cost > $3
		ORDER BY id
		LIMIT 1`

	windowStartSQL = `
		SELECT id
		FROM (SELECT id, sum(events + 10) OVER (ORDER BY id DESC ROWS UNBOUNDED PRECEDING) AS cost
		      FROM {schema}.outbox_receipt
		      WHERE source = $1 AND id <= $2) receipt
		WHERE cost > $3
		ORDER BY id DESC
		LIMIT 1`
)

// nextWriterSQL omits the receipts of commands, whose transactions may have begun long before.
const nextWriterSQL = `
	SELECT id, ` + writerSQL + `, stored_at
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND id >= $2 AND state = 'stored'
	ORDER BY id
	LIMIT 1`

// firstWritten bisects the IDs from low to high. It returns one that is at or just before the first stored
// receipt that was written late enough.
func (s Search) firstWritten(ctx context.Context, isLateEnough func(xid uint64, at time.Time) bool, low, high int64) (int64, error) {
	for high-low > 1 {
		middle := low + (high-low)/2

		var (
			id, writer uint64
			storedAt   time.Time
		)

		if err := s.scanFirst(ctx, nextWriterSQL, []any{s.source, middle}, &id, &writer, &storedAt); err != nil {
			return 0, err
		}

		if id != 0 && !isLateEnough(writer, storedAt) {
			low = middle
		} else {
			high = middle
		}
	}

	return low, nil
}

// FindAnywhere adds what any receipt says about those of the events that are not known to be settled. It reports
// whether the search was complete: for events without a row, it omits the middle of a large ledger. Their receipts
// are the oldest if prune has deleted the rows, and the newest if the application has.
func (s Search) FindAnywhere(
	ctx context.Context, found Mentions, eventIDs []string, rows map[string]Insertion,
) (isComplete bool, err error) {
	if len(found.unsettled(eventIDs)) == 0 {
		return true, nil
	}

	head, err := s.ledger().Log.Head(ctx)
	if err != nil {
		return false, err
	}

	if err := s.findByTime(ctx, found, eventIDs, rows, head.ID); err != nil {
		return false, err
	}
	if len(found.unsettled(eventIDs)) == 0 {
		return true, nil
	}

	afterID, beforeID, err := s.searchEnds(ctx, found, eventIDs, head.ID)
	if err != nil {
		return false, err
	}

	// The middle is read, newest first, only for events that have a row.
	hasNoRow := func(id string) bool { return rows[id].XID == 0 }
	wanted := slices.DeleteFunc(found.unsettled(eventIDs), hasNoRow)

	for lastID := beforeID - 1; lastID > afterID && len(wanted) > 0; lastID -= searchPageSize {
		if err := s.addMentions(ctx, found, allReceipts, lastID-searchPageSize+1, lastID, wanted); err != nil {
			return false, err
		}

		wanted = found.unsettled(wanted)
	}

	hasMiddle := afterID+1 < beforeID

	return !hasMiddle || !slices.ContainsFunc(found.unsettled(eventIDs), hasNoRow), nil
}

// searchEnds searches the newest and the oldest receipts. Those between the IDs that it returns remain.
func (s Search) searchEnds(ctx context.Context, found Mentions, eventIDs []string, headID int64) (afterID, beforeID int64, err error) {
	if err := s.scanFirst(ctx, windowStartSQL, []any{s.source, headID, endCost}, &beforeID); err != nil {
		return 0, 0, err
	}
	if err := s.addMentions(ctx, found, allReceipts, beforeID, math.MaxInt64, found.unsettled(eventIDs)); err != nil {
		return 0, 0, err
	}

	wanted := found.unsettled(eventIDs)
	if beforeID == 0 || len(wanted) == 0 {
		return 0, 0, nil
	}

	afterID = beforeID
	if err := s.scanFirst(ctx, windowEndSQL, []any{s.source, 0, endCost}, &afterID); err != nil {
		return 0, 0, err
	}

	return afterID, beforeID, s.addMentions(ctx, found, allReceipts, 0, min(afterID, beforeID-1), wanted)
}

// OperatorSQL returns a statement with which an operator can search the whole ledger for events.
func (s Search) OperatorSQL(eventIDs []string) string {
	const searchSQL = `SELECT state, stored_at FROM %s WHERE source = %s AND event_ids && ARRAY[%s];`

	literals := make([]string, len(eventIDs))
	for i, id := range eventIDs {
		literals[i] = pg.QuoteLiteral(id)
	}

	table := pg.ReadableIdentifier(s.schema, "outbox_receipt")

	return fmt.Sprintf(searchSQL, table, pg.QuoteLiteral(s.source), strings.Join(literals, ", "))
}
