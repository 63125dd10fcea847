package ledger

import (
	"context"
)

// An orphaned event has a message but no row, because a failover has destroyed its transaction. Its
// receipt has only positions, so this file works out where in the stream to look for the message.

// orphansSQL has the columns of mentionsSQL, and computes first_seq. The stream is ordered by
// position, so the orphaned messages follow those of the last stored receipt at an earlier position.
// The substr is the position of the first orphaned event.
//
// The condition on state repeats that of the partial index, so that it is used.
const orphansSQL = `
	SELECT id, 0, state, accepted_at, accepted_by,
	       1 + coalesce((SELECT last_seq
	                     FROM {schema}.outbox_receipt earlier
	                     WHERE source = $1 AND id < orphaned.id AND state = 'stored'
	                       AND last_position < substr(orphaned.positions, 1, length(orphaned.last_position))
	                     ORDER BY id DESC
	                     LIMIT 1), 0),
	       0, stored_at, event_ids, positions, 0, false
	FROM {schema}.outbox_receipt orphaned
	WHERE source = $1 AND state IN ('lost', 'orphaned') AND state = 'orphaned'`

// Orphans returns the orphaned events, accepted or not, in groups whose messages follow one another.
// Only FirstSequence is set, from which a search for them can start.
func (s Search) Orphans(ctx context.Context) (groups [][]Mention, err error) {
	receipts, err := collect[foundReceipt](ctx, s.store, orphansSQL, s.source)
	if err != nil {
		return nil, err
	}

	for _, r := range receipts {
		events, err := unpackEvents(r.EventIDs, r.Positions)
		if err != nil {
			return nil, err
		}

		group := make([]Mention, len(events))
		for i := range events {
			group[i] = r.mentionAt(i, events)
		}

		groups = append(groups, group)
	}

	return groups, nil
}
