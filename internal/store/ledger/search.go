package ledger

import (
	"context"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Search finds what the receipts say about single events. The ledger has no index of event IDs, so
// a search scans the receipts.
type Search struct{ store }

// EventRecords has the record that gives the current state of each event, by event ID.
type EventRecords map[string]EventRecord

// Find updates found with what the receipts say about the events. It reads only the receipts after afterID, so
// that a caller can catch up with new ones without scanning the others again.
func (s Search) Find(ctx context.Context, found EventRecords, eventIDs []string, afterID int64) error {
	if len(eventIDs) == 0 {
		return nil
	}

	return s.visitReceipts(ctx, `id > $3 AND `+namesAnyEvent, []any{eventIDs, afterID}, func(r foundReceipt, events []Event) error {
		for i, id := range r.IDs {
			if !slices.Contains(eventIDs, id) {
				continue
			}

			if record := r.recordAt(i, events); record.supersedes(found[id]) {
				found[id] = record
			}
		}

		return nil
	})
}

// supersedes reports whether a record replaces that of an earlier receipt.
func (m EventRecord) supersedes(earlier EventRecord) bool {
	// An event that is queued has yet to be published, whatever else has happened to it.
	if m.State == Queued || earlier.State == Queued {
		return m.State == Queued
	}

	// The delivery may have been that of an earlier row with the same ID.
	if m.State == Skipped && earlier.State == Stored && earlier.Republished == "" {
		return true
	}

	// An operator may give up an event whose message was deleted, and replay it later, so the newer of a
	// delivery and an acceptance counts. A backfill or an open incident overrides neither.
	return m.isDeliveredOrGivenUp() || !earlier.isDeliveredOrGivenUp()
}

func (m EventRecord) isDeliveredOrGivenUp() bool {
	return m.State == Stored || m.State != Orphaned && m.AcceptedAt != nil
}

// orphansSQL returns the receipts of orphaned events, which have a message but no row because a failover has
// destroyed their transaction. Such a receipt has no sequences, so first_seq is computed: the stream is in
// commit order, and the orphaned messages follow those of the last stored receipt at an earlier position.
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
	       0, stored_at, ` + statedb.EventColumnsSQL + `, 0, false, false
	FROM {schema}.outbox_receipt orphaned
	WHERE source = $1 AND state IN ('lost', 'orphaned') AND state = 'orphaned'`

// Orphans returns the orphaned events, accepted or not, in groups whose messages follow one another.
// Only FirstSequence is set, from which a search for them can start.
func (s Search) Orphans(ctx context.Context) (groups [][]EventRecord, err error) {
	receipts, err := collect[foundReceipt](ctx, s.store, orphansSQL, s.source)
	if err != nil {
		return nil, err
	}

	for _, r := range receipts {
		events, err := r.Decode()
		if err != nil {
			return nil, err
		}

		group := make([]EventRecord, len(events))
		for i := range events {
			group[i] = r.recordAt(i, events)
		}

		groups = append(groups, group)
	}

	return groups, nil
}

const lastIDBeforeSQL = `
	SELECT id
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND state = 'stored' AND last_position < $2
	ORDER BY id DESC
	LIMIT 1`

// Recorded returns the subset of eventIDs that have been stored, skipped or lost. None of the events
// may precede the position from, because older receipts are not read.
func (l Log) Recorded(ctx context.Context, from decode.Position, eventIDs []string) (map[string]bool, error) {
	var afterID int64
	if err := l.scanFirst(ctx, lastIDBeforeSQL, []any{l.source, statedb.EncodePosition(from)}, &afterID); err != nil {
		return nil, err
	}

	events := l.ledger().Events

	return events.Among(ctx, eventIDs, events.named(`id > %d AND state IN ('stored', 'skipped', 'lost')`, afterID))
}
