package eventid

import (
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Query is an SQL query without parameters, whose only column is event_id. It becomes part of another
// statement, so that PostgreSQL does the join, in one snapshot.
type Query string

// None returns no IDs.
const None Query = `SELECT NULL::text AS event_id WHERE false`

// Listed returns the given IDs.
func Listed(ids []string) Query {
	literals := make([]string, len(ids))
	for i, id := range ids {
		literals[i] = pg.QuoteLiteral(id)
	}

	return Query("SELECT unnest(ARRAY[" + strings.Join(literals, ", ") + "]::text[]) AS event_id")
}

// Union returns the IDs of each query in turn.
func Union(first, second Query) Query {
	return "(" + first + ") UNION ALL (" + second + ")"
}

// Except returns the IDs of the first query that the second does not have.
func Except(first, second Query) Query {
	return "(" + first + ") EXCEPT (" + second + ")"
}

// Normalize returns an event ID as the state tables store it. It changes only IDs that PostgreSQL would
// reject as text.
func Normalize(id string) string {
	return strings.ReplaceAll(strings.ToValidUTF8(id, "?"), "\x00", "?")
}
