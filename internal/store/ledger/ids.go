package ledger

import (
	"context"
	"fmt"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// IDs is a query without parameters, whose only column is event_id. It becomes part of another statement, so
// that PostgreSQL does the join, in one snapshot.
type IDs string

// None has no IDs.
const None IDs = `SELECT NULL::text AS event_id WHERE false`

// Listed returns the given IDs.
func Listed(ids []string) IDs {
	literals := make([]string, len(ids))
	for i, id := range ids {
		literals[i] = pg.QuoteLiteral(id)
	}

	return IDs("SELECT unnest(ARRAY[" + strings.Join(literals, ", ") + "]::text[]) AS event_id")
}

// Union returns the IDs of each query in turn.
func Union(first, second IDs) IDs {
	return "(" + first + ") UNION ALL (" + second + ")"
}

// selectIDs completes a query in which $1 is the source.
func (e EventSets) selectIDs(query string) IDs {
	return IDs(strings.NewReplacer("{schema}", e.sql("{schema}"), "$1", pg.QuoteLiteral(e.source)).Replace(query))
}

const namedSQL = `SELECT unnest(event_ids) AS event_id FROM {schema}.outbox_receipt WHERE source = $1 AND (%s)`

// named returns the events of the receipts that meet a condition, which is a format for args. They are in
// no particular order.
func (e EventSets) named(condition string, args ...any) IDs {
	return e.selectIDs(fmt.Sprintf(namedSQL, fmt.Sprintf(condition, args...)))
}

// Among returns those of the events that are among the IDs.
func (e EventSets) Among(ctx context.Context, eventIDs []string, ids IDs) (map[string]bool, error) {
	if len(eventIDs) == 0 {
		return nil, nil
	}

	var members []string

	query := "SELECT array_agg(event_id) FROM (" + string(ids) + ") event WHERE event_id = ANY ($1::text[])"
	if err := e.db.QueryRow(ctx, query, binaryMode, eventIDs).Scan(&members); err != nil {
		return nil, fmt.Errorf("read receipts: %w", err)
	}

	found := make(map[string]bool, len(members))
	for _, id := range members {
		found[id] = true
	}

	return found, nil
}

// chunkSize is the number of events in a receipt that a command writes.
const chunkSize = 2000

// insertChunksSQL completes an INSERT ... SELECT whose select list refers to event_ids.
const insertChunksSQL = `
	WITH chunk AS (
		SELECT array_agg(event_id ORDER BY n) AS event_ids
		FROM (SELECT event_id, row_number() OVER () - 1 AS n FROM (%[1]s) listed) numbered
		GROUP BY n / %[2]d
		ORDER BY n / %[2]d
	), inserted AS (
		%[3]s FROM chunk RETURNING events
	)
	SELECT coalesce(sum(events), 0) FROM inserted`

// insertChunks inserts one row for each chunk of the IDs, in order, and returns the number of IDs.
func (s store) insertChunks(ctx context.Context, action string, ids IDs, insert string, args ...any) (count int64, err error) {
	if ids == None {
		return 0, nil
	}

	statement := fmt.Sprintf(insertChunksSQL, ids, chunkSize, s.sql(insert))
	if err := s.db.QueryRow(ctx, statement, append([]any{binaryMode}, args...)...).Scan(&count); err != nil {
		return 0, fmt.Errorf("%s: %w", action, err)
	}

	return count, nil
}
