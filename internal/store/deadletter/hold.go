package deadletter

import (
	"context"
	"fmt"
	"hash/fnv"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// ReasonHeld is the reason code of an event that only waits for an earlier dead letter of its aggregate.
const ReasonHeld = "held"

// Key identifies an aggregate. Zero stands for an event without an aggregate ID, which neither holds nor
// is held.
type Key int64

// KeyOf returns the key of an event's aggregate. Keys are stored, so the hash must never change. A
// collision only makes two aggregates wait for each other.
func KeyOf(event *decode.Event) Key {
	return keyOf(event.Value(decode.FieldAggregateType), event.Value(decode.FieldAggregateID))
}

func keyOf(aggregateType, id []byte) Key {
	if len(id) == 0 {
		return 0
	}

	// Text contains no NUL, so that separates the two.
	hash := fnv.New64a()
	hash.Write(aggregateType)
	hash.Write([]byte{0})
	hash.Write(id)

	// A key is positive, so that statements can use the negative numbers for events without one.
	return max(1, Key(hash.Sum64()>>1))
}

// Hold is an aggregate that has open rows which the leader is not about to publish.
type Hold struct {
	Key Key

	// Since is the position of the oldest of them. It is zero if that is from a former cluster.
	Since decode.Position

	// PrecedesReleased means that one of them comes before those that the leader is about to publish.
	PrecedesReleased bool
}

// holdsSQL takes the source with ($1) and without ($2) its system identifier, and the released rows ($3).
const holdsSQL = `
	WITH open AS MATERIALIZED (
		SELECT id, turn, aggregate_key, (id = ANY ($3::bigint[])) IS TRUE AS is_released
		FROM {dead_letters}
		WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $2::text AND aggregate_key IS NOT NULL
	), aggregate AS (
		SELECT aggregate_key,
		       min(id) FILTER (WHERE NOT is_released) AS oldest_id,
		       min(turn) FILTER (WHERE NOT is_released) < min(turn) FILTER (WHERE is_released) AS precedes_released
		FROM open
		GROUP BY aggregate_key
	)
	SELECT aggregate_key,
	       (SELECT CASE WHEN source = $1::text THEN position ELSE '0:0/0:0' END FROM {dead_letters} WHERE id = oldest_id),
	       precedes_released IS TRUE
	FROM aggregate
	WHERE oldest_id IS NOT NULL`

// ReadHolds returns the holds of a source, which is as in [Batch]. The rows with the released numbers have
// been placed, and hold nothing.
func ReadHolds(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, source string, released []int64) ([]Hold, error) {
	// CollectRows returns the error.
	rows, _ := conn.Query(ctx, withTable(holdsSQL, outbox), pgx.QueryExecModeCacheDescribe, source, outbox.Source, released)

	holds, err := pgx.CollectRows(rows, func(row pgx.CollectableRow) (hold Hold, err error) {
		var position string
		if err := row.Scan(&hold.Key, &position, &hold.PrecedesReleased); err != nil {
			return hold, err
		}

		hold.Since, err = decode.ParsePosition(position)

		return hold, err
	})
	if err != nil {
		return nil, fmt.Errorf("read held aggregates: %w", err)
	}

	return holds, nil
}

// The ledger runs the statements of the following code in its own transactions, so that a row is resolved together with
// the receipt that takes its place. {schema} stands for the state schema, and $1 is the name of the source.

// Ref names the row of a dead letter or of a held event.
type Ref struct {
	Number int64

	// EventID is empty if the event has none.
	EventID string
}

// ReleasableSQL selects a [Ref] for each open row that is queued, as are all before it in its aggregate. They
// are in the order in which they have to be published. The limit bounds the leader's memory.
const ReleasableSQL = `
	WITH open AS (
		SELECT id, event_id, turn,
		       bool_and(is_queued) OVER (PARTITION BY coalesce(aggregate_key, -id) ORDER BY turn) AS is_free
		FROM {schema}.outbox_dead_letter
		WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text
	)
	SELECT id, coalesce(event_id, '')
	FROM open
	WHERE is_free
	ORDER BY turn
	LIMIT 200000`

// FinishSQL resolves released rows, with the resolution $2. They are named by their numbers ($3) or, if only
// their messages are known, by their event IDs ($4).
const FinishSQL = `
	UPDATE {schema}.outbox_dead_letter
	SET resolved_at = coalesce(resolved_at, now()), resolution = coalesce(resolution, $2::text)
	WHERE id = ANY ($3::bigint[] || ARRAY(
		SELECT (array_agg(id ORDER BY turn) FILTER (WHERE resolved_at IS NULL))[1]
		FROM {schema}.outbox_dead_letter
		WHERE event_id = ANY ($4::text[]) AND split_part(source, '/', 2) = $1::text
		GROUP BY event_id))`
