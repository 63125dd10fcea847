package ledger

import (
	"context"
	"strings"
	"time"
)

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
