package deadletter

// The ledger runs the statements of this file in its own transactions, so that a row is resolved together with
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
