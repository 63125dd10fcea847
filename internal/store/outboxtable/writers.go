package outboxtable

import (
	"context"
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// writersSQL lists the other transactions that hold the lock which an INSERT takes, on table $1 or
// one of its partitions. They keep it until they have ended.
const writersSQL = `
	SELECT coalesce(array_agg(virtualtransaction), '{}')
	FROM pg_locks
	WHERE mode = 'RowExclusiveLock' AND pid IS DISTINCT FROM pg_backend_pid()
	  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
	  AND (relation = $1::text::regclass OR relation IN (SELECT relid FROM pg_partition_tree($1::text::regclass)))`

// Writers are transactions that may have rows in the table which are not visible yet. That includes one
// that has committed, and waits for a synchronous standby.
type Writers []string

// Writers returns those that are open now.
func (t Table) Writers(ctx context.Context, conn *pg.Conn) (Writers, error) {
	var writers []string
	if err := conn.QueryRow(ctx, writersSQL, t.outbox.Table.Sanitize()).Scan(&writers); err != nil {
		return nil, fmt.Errorf("list writers of %s: %w", t.outbox.Table, err)
	}

	return writers, nil
}

// HaveEnded reports whether none of the writers is among those that are open now.
func (w Writers) HaveEnded(now Writers) bool {
	return !slices.ContainsFunc(w, func(writer string) bool { return slices.Contains(now, writer) })
}
