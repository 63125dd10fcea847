package deadletter

import (
	"context"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Prune applies the retention period to dead letters. Each contains a copy of its outbox row, whose
// payload would otherwise be kept forever. Prune removes the copies of the events that were resolved
// longer ago than retention. The dead letters themselves stay, as a record of what has happened.
//
// neededSQL is a query for the IDs of events whose copies must be kept regardless.
func Prune(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, retention time.Duration, neededSQL string) error {
	statement := strings.Replace(withTable(pruneSQL, outbox), "{needed}", neededSQL, 1)

	return pg.Exec(ctx, conn, "remove the payloads of resolved dead letters", statement, outbox.Source, retention.Seconds())
}

// pruneSQL takes the outbox's source name ($1) and the retention in seconds ($2). The column event is
// the copy. An event that has failed repeatedly has several rows with the same value of turn, and all
// of them keep their copies until the last one has expired.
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
