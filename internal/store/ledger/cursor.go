package ledger

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Pruning finds out which rows prune may delete, and deletes the receipts that are left without rows. A run
// reads pages of receipts through [Pruning.Cursors], calls [Pruning.Prove] for each, and calls
// [Pruning.MarkPruned] as it deletes the rows.
type Pruning struct{ store }

// Cursors divide the ledger as prune needs it. A receipt is old if it has outlived the retention period, and
// young otherwise.
//
// With a retention of a week:
//
//	          a week ago             an hour ago        now
//	stored    Old     |                                  |
//	stored    Copies                      | Recent       |
//	skipped   Old     | YoungSkipped                     |
type Cursors struct {
	// Old reads the old receipts that are stored or skipped, and YoungSkipped the other skipped ones. Only these
	// can prove anything.
	Old, YoungSkipped *Cursor

	// Recent reads the stored receipts of the last hour, and Copies the earlier ones with republished
	// events. Say that row 7 is deleted on the strength of last month's receipt, but was replayed
	// today. Today's receipt has to be marked as pruned too, or the absence of the row would look
	// like a loss. Both cursors omit old receipts that are marked already.
	Recent, Copies *Cursor
}

// Cursor reads some of the receipts, from the oldest on. Its zero value is not usable.
type Cursor struct {
	pruning Pruning
	where   filter
	afterID int64

	// These are fixed when the cursors are created, and determine the fields of each [Page].
	cutoff          time.Time
	lastExceptionID int64
}

// Next returns the next page. After an empty one, it returns the receipts that have been written since.
func (c *Cursor) Next(ctx context.Context) (Page, error) {
	receipts, err := c.pruning.page(ctx, c.where, c.afterID)
	if err != nil || len(receipts) == 0 {
		return Page{}, err
	}

	c.afterID = receipts[len(receipts)-1].ID

	return Page{IsFinal: c.afterID >= c.lastExceptionID, receipts: receipts, cutoff: c.cutoff}, nil
}

// landmarksSQL returns the time of $2 seconds ago, the last receipt from before the last $3 seconds, and the
// last exception.
const landmarksSQL = `
	SELECT now() - make_interval(secs => $2),
	       coalesce((SELECT id
	                 FROM {schema}.outbox_receipt
	                 WHERE source = $1 AND stored_at < now() - make_interval(secs => $3)
	                 ORDER BY id DESC
	                 LIMIT 1), 0),
	       coalesce((SELECT id
	                 FROM {schema}.outbox_receipt
	                 WHERE source = $1 AND ` + string(exceptions) + `
	                 ORDER BY id DESC
	                 LIMIT 1), 0)`

// Cursors divides the ledger by a retention period that ends now, on the server's clock.
func (p Pruning) Cursors(ctx context.Context, retention time.Duration) (Cursors, error) {
	var (
		cutoff                          time.Time
		beforeRecentID, lastExceptionID int64
	)

	args := []any{p.source, retention.Seconds(), ObsoleteAge.Seconds()}
	if err := p.scanFirst(ctx, landmarksSQL, args, &cutoff, &beforeRecentID, &lastExceptionID); err != nil {
		return Cursors{}, err
	}

	lastOldID, err := p.lastOldID(ctx, cutoff)
	if err != nil {
		return Cursors{}, err
	}

	cursor := func(afterID int64, condition string, args ...any) *Cursor {
		where := filter(fmt.Sprintf(condition, args...))

		return &Cursor{pruning: p, where: where, afterID: afterID, cutoff: cutoff, lastExceptionID: lastExceptionID}
	}

	isOld := fmt.Sprintf(`(id <= %d AND stored_at < %s)`, lastOldID, pg.QuoteLiteral(cutoff.UTC().Format(time.RFC3339Nano)))

	return Cursors{
		Old:          cursor(0, `state IN ('stored', 'skipped') AND %s`, isOld),
		YoungSkipped: cursor(0, `%s AND state = 'skipped' AND NOT %s`, exceptions, isOld),
		Recent:       cursor(beforeRecentID, `state = 'stored' AND NOT (pruned AND %s)`, isOld),
		Copies:       cursor(0, `%s AND state = 'stored' AND id <= %d AND NOT (pruned AND %s)`, exceptions, beforeRecentID, isOld),
	}, nil
}

// lastOldSQL returns the last receipt from before $3 among the next 1,000 after ID $2, or else $2.
const lastOldSQL = `
	SELECT coalesce(max(id) FILTER (WHERE stored_at < $3), $2)
	FROM (SELECT id, stored_at FROM {schema}.outbox_receipt WHERE source = $1 AND id > $2 ORDER BY id LIMIT 1000) next`

// lastOldID returns the ID of the last receipt from before the cutoff, so that prune need not read the
// later ones. It stops only after 1,000 young receipts in a row: if the server's clock has been set back,
// an old one may follow a young one.
func (p Pruning) lastOldID(ctx context.Context, cutoff time.Time) (int64, error) {
	for lastID := int64(0); ; {
		var nextID int64
		if err := p.scanFirst(ctx, lastOldSQL, []any{p.source, lastID, cutoff}, &nextID); err != nil {
			return 0, err
		}

		if nextID == lastID {
			return lastID, nil
		}

		lastID = nextID
	}
}

// A ledger may name millions of events, so prune reads it one page at a time, through a [Cursor].

// Page is a series of receipts with about 10,000 events.
type Page struct {
	// IsFinal reports that no later receipt repairs or skips any event: the page ends at or after the
	// last of the [exceptions].
	IsFinal bool

	receipts []record

	// cutoff is the time before which a receipt has outlived the retention period.
	cutoff time.Time
}

// IsEmpty reports whether the cursor has reached the end.
func (p Page) IsEmpty() bool {
	return len(p.receipts) == 0
}

// EventIDs returns the events that the receipts name. One may occur several times.
func (p Page) EventIDs() []string {
	var ids []string
	for _, r := range p.receipts {
		ids = append(ids, r.EventIDs...)
	}

	return ids
}

// record is a row of outbox_receipt, as far as it is evidence about single events.
type record struct {
	// ID orders all receipts, whoever has written them.
	ID    int64
	State State

	// Number is [Receipt.Number] if the leader has written the receipt, and zero for that of a command.
	Number int64

	// The messages of a stored receipt lie between these stream sequences.
	FirstSeq uint64
	LastSeq  uint64

	EventIDs []string
	StoredAt time.Time
}

// pageSQL returns the next receipts of source $1 after ID $2. It takes up to 1,000, and keeps those
// that begin within the first 10,000 events, so a receipt is never split.
const pageSQL = `
	WITH next AS (
		SELECT id, state, number, first_seq, last_seq, event_ids, stored_at,
		       sum(events) OVER (ORDER BY id ROWS UNBOUNDED PRECEDING) - events AS preceding_events
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND id > $2 AND {filter}
		ORDER BY id
		LIMIT 1000
	)
	SELECT id, state, coalesce(number, 0), first_seq, last_seq, event_ids, stored_at
	FROM next
	WHERE preceding_events < 10000
	ORDER BY id`

// page returns the next receipts after an ID, oldest first, or none at the end.
func (p Pruning) page(ctx context.Context, where filter, afterID int64) ([]record, error) {
	statement := strings.Replace(pageSQL, "{filter}", string(where), 1)

	return collect[record](ctx, p.store, statement, p.source, afterID)
}
