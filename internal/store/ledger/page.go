package ledger

import (
	"context"
	"strings"
	"time"
)

// record is a row of outbox_receipt, as far as it is evidence about single events.
type record struct {
	ID       int64
	State    State
	Number   int64
	FirstSeq uint64
	LastSeq  uint64
	EventIDs []string
	StoredAt time.Time
}

// filter is an SQL condition that selects receipts.
type filter string

const (
	allReceipts filter = `true`

	// exceptions are the receipts that can name an event for a second time. They have a partial index.
	exceptions filter = `(state <> 'stored' OR has_copies)`
)

// pageSQL returns the next receipts of source $1 after ID $2, up to about 10,000 events.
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
