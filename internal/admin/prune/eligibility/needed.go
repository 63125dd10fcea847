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

func (n *neededEvents) refresh(ctx context.Context) error {
	// A backfill can need millions of rows. Copying their IDs for each page would take quadratic time, so
	// the copy is renewed only after as many lookups as it has events.
	if n.lookups < n.size {
		return nil
	}

	if n.size > 0 {
		if _, err := n.conn.Exec(ctx, clearNeededSQL); err != nil {
			return err
		}
	}

	result, err := n.conn.Exec(ctx, copyNeededSQL+string(Needed(n.ledger.Events)))
	n.size = result.RowsAffected()
	n.lookups = 0

	return err
}
