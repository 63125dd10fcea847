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

// Hold is an aggregate whose new events must not be published yet.
//
// If an event of order 42 becomes a dead letter, the later events of that order must not overtake it.
// They are held: stored in the table of dead letters too, where the column turn keeps their order.
// Once an operator has retried or discarded the dead letter, the leader releases the rows, that is,
// schedules them for publishing. Any row that is neither resolved nor released blocks its aggregate.
type Hold struct {
	Key Key

	// Since is the position of the oldest blocking row, or zero if that row is from a former cluster.
	Since decode.Position

	// PrecedesReleased means that a blocking row comes before the aggregate's released rows, as when
	// the first event of a retry has failed again.
	PrecedesReleased bool
}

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

// ReadHolds returns the blocked aggregates of an outbox. source has the form "<system
// identifier>/<name>", and released lists the IDs of the rows that the leader is about to publish.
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

// blockedAggregatesSQL takes the keys of the two columns in a copy, the table, and the source.
const blockedAggregatesSQL = `
	SELECT DISTINCT coalesce(event->>%s, ''), event->>%s
	FROM %s d
	WHERE resolved_at IS NULL AND split_part(source, '/', 2) = %s AND aggregate_key IS NOT NULL`

// BlockedAggregatesSQL returns a query without parameters for the type and the ID of each aggregate that has an open
// dead letter or a held event.
func BlockedAggregatesSQL(outbox definition.Outbox) string {
	return fmt.Sprintf(blockedAggregatesSQL,
		pg.QuoteLiteral(outbox.Columns.Column(decode.FieldAggregateType)), pg.QuoteLiteral(outbox.Columns.Column(decode.FieldAggregateID)),
		withCurrentNames(outbox), pg.QuoteLiteral(outbox.Source))
}

// ReleasableSQL selects the number and the event ID of each row that can be released, in the order of publishing. Such a
// row is queued, and so are all earlier unresolved rows of its aggregate. The limit bounds the
// leader's memory.
//
// The statement is exported because package republish runs it within a transaction of its own. {schema}
// stands for the table's schema, and $1 is the outbox's source name.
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

// FinishSQL gives released rows the [Resolution] $2. They are named by their IDs ($3) or, if only
// their messages are known, by their event IDs ($4). Package republish runs it like [ReleasableSQL], in
// the transaction that records the delivery or loss of the events.
const FinishSQL = `
	UPDATE {schema}.outbox_dead_letter
	SET resolved_at = coalesce(resolved_at, now()), resolution = coalesce(resolution, $2::text)
	WHERE id = ANY ($3::bigint[] || ARRAY(
		SELECT (array_agg(id ORDER BY turn) FILTER (WHERE resolved_at IS NULL))[1]
		FROM {schema}.outbox_dead_letter
		WHERE event_id = ANY ($4::text[]) AND split_part(source, '/', 2) = $1::text
		GROUP BY event_id))`
