package eligibility

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/eventid"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
)

// Needed returns the events whose rows must stay whatever their receipts say.
func Needed(events ledger.EventSets) eventid.Query {
	return eventid.Union(events.Queued(), eventid.Union(events.Gap(), events.DeadLetters()))
}

// neededEvents is an indexed copy of [Needed].
type neededEvents struct {
	conn   *pg.Conn
	ledger ledger.Ledger

	// size is the number of events in the copy. lookups counts the events that were looked up since it was made.
	size, lookups int64

	// entryIDs are the entries of the queue whose events are in the copy. The highest ID would not be enough,
	// because a request can commit after one with a higher ID.
	entryIDs []int64
}

const (
	createNeededSQL = `
		CREATE TABLE pg_temp.outbox_needed (event_id text COLLATE "C");
		CREATE INDEX ON pg_temp.outbox_needed (event_id);`

	clearNeededSQL = `TRUNCATE pg_temp.outbox_needed`
	copyNeededSQL  = `INSERT INTO pg_temp.outbox_needed (event_id) `

	lookUpNeededSQL = `
		SELECT wanted.id
		FROM unnest($1::text[]) wanted (id),
		     LATERAL (SELECT FROM pg_temp.outbox_needed WHERE event_id = wanted.id LIMIT 1) needed`
)

// among returns those of the events whose rows are needed.
func (n *neededEvents) among(ctx context.Context, eventIDs []string) (map[string]bool, error) {
	n.lookups += int64(len(eventIDs))

	if err := n.refresh(ctx); err != nil {
		return nil, fmt.Errorf("list needed events: %w", err)
	}

	return pg.QuerySet(ctx, n.conn, "look up needed events", lookUpNeededSQL, statedb.BinaryMode, eventIDs)
}

// refresh updates the copy.
//
// A backfill can need millions of rows, and copying their IDs for each page would take quadratic time. So the copy is
// made anew only after as many lookups as it has events. Until then, only the new entries of the queue are added.
// The other additions can wait: a row of the gap has no receipt that could release it, and a dead letter contains a
// copy of its event.
func (n *neededEvents) refresh(ctx context.Context) error {
	entryIDs, err := n.ledger.Queue.EntryIDs(ctx)
	if err != nil {
		return err
	}

	missing := n.ledger.Events.QueuedExcept(n.entryIDs)

	if n.lookups >= n.size {
		if n.size > 0 {
			if _, err := n.conn.Exec(ctx, clearNeededSQL); err != nil {
				return err
			}
		}

		n.size = 0
		n.lookups = 0
		missing = Needed(n.ledger.Events)
	}

	result, err := n.conn.Exec(ctx, copyNeededSQL+string(missing))
	n.size += result.RowsAffected()
	n.entryIDs = entryIDs

	return err
}
