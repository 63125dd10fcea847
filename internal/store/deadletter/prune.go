package deadletter

import (
	"context"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// pruneSQL takes the retention in seconds as $2. The rows of one event have the same turn, and keep their copies
// until the last of them has been resolved for that long. {needed} selects event IDs.
const pruneSQL = `
	WITH expired AS (
		SELECT unnest(array_agg(id)) AS id
		FROM {dead_letters}
		WHERE split_part(source, '/', 2) = $1::text AND event IS NOT NULL
		GROUP BY turn
		HAVING max(coalesce(resolved_at, 'infinity')) < now() - make_interval(secs => $2)
		EXCEPT
		SELECT id FROM {dead_letters} WHERE event_id IN ({needed})
	)
	UPDATE {dead_letters}
	SET event = NULL
	WHERE id = ANY (ARRAY(SELECT id FROM expired))`

// Prune removes the copies of the events that have been delivered or discarded for the retention period. It keeps
// those whose event IDs the query neededSQL selects. The rows stay, as a record of what has happened.
func Prune(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, retention time.Duration, neededSQL string) error {
	statement := strings.Replace(withTable(pruneSQL, outbox), "{needed}", neededSQL, 1)

	return pg.Exec(ctx, conn, "remove the payloads of resolved dead letters", statement, outbox.Source, retention.Seconds())
}
