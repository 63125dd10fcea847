package ledger

import (
	"fmt"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// condition is a complete SQL condition on a receipt. It has no parameters, so it fits into any statement.
type condition string

const (
	isStored  condition = `state = 'stored'`
	isSkipped condition = `state = 'skipped'`
	isQueued  condition = `state = 'queued'`
	isPruned  condition = `pruned`
	isDiscard condition = `kind = 'discard'`

	// isRefill selects the receipts that a [Rewind] has queued, but no requests.
	isRefill condition = `kind = 'delivery' AND state = 'queued'`

	isOfThisCluster condition = `system_id = ` + statedb.SystemIDSQL

	// hasRepublished selects the receipts with an event that was published from the table.
	hasRepublished condition = `reasons IS NOT NULL`

	// isNonRoutine selects the few receipts that can name an event for a second time. They have a partial
	// index. If event 7 is delivered and later replayed, its first receipt is an ordinary one, and the
	// receipt for the second message has a reason.
	isNonRoutine condition = `state <> 'stored' OR ` + hasRepublished
)

func idAfter(id int64) condition {
	return condition(fmt.Sprintf("id > %d", id))
}

func idUpTo(id int64) condition {
	return condition(fmt.Sprintf("id <= %d", id))
}

// idAmong selects some ascending IDs. It writes them as ranges, such as {[5,5],[10,13]}, because there may be millions.
func idAmong(ids []int64) condition {
	var ranges []string

	for first := 0; first < len(ids); {
		last := first
		for last+1 < len(ids) && ids[last+1] == ids[last]+1 {
			last++
		}

		ranges = append(ranges, fmt.Sprintf("[%d,%d]", ids[first], ids[last]))
		first = last + 1
	}

	return condition("id <@ '{" + strings.Join(ranges, ",") + "}'::int8multirange")
}

func storedBefore(t time.Time) condition {
	return condition("stored_at < " + timeLiteral(t))
}

func timeLiteral(t time.Time) string {
	return pg.QuoteLiteral(t.UTC().Format(time.RFC3339Nano))
}

func allOf(conditions ...condition) condition {
	parts := make([]string, len(conditions))
	for i, c := range conditions {
		parts[i] = "(" + string(c) + ")"
	}

	return condition(strings.Join(parts, " AND "))
}

func either(first, second condition) condition {
	return "(" + first + ") OR (" + second + ")"
}

func not(c condition) condition {
	return "NOT (" + c + ")"
}
