package outboxtable

import (
	"context"
	"slices"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/poll"
)

// Writers are the virtual IDs of transactions whose rows in the outbox table may not be visible yet.
// That includes a transaction that has committed, but waits for a synchronous standby. Before a
// caller concludes that a row does not exist, it notes the writers and waits until they have ended.
type Writers []string

// writersSQL lists the other transactions that hold the lock which an INSERT takes, on table $1 or
// one of its partitions. They keep it until they have ended.
const writersSQL = `
	SELECT coalesce(array_agg(virtualtransaction), '{}')
	FROM pg_locks
	WHERE mode = 'RowExclusiveLock' AND pid IS DISTINCT FROM pg_backend_pid()
	  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
	  AND (relation = $1::text::regclass OR relation IN (SELECT relid FROM pg_partition_tree($1::text::regclass)))`

// Writers returns the transactions that are writing to the table now.
func (t Table) Writers(ctx context.Context, conn *pg.Conn) (Writers, error) {
	return pg.QueryValue[[]string](ctx, conn, "list writers of "+t.outbox.Table.String(), writersSQL, t.outbox.Table.Sanitize())
}

// HaveEnded reports whether all of w have ended, given a later result of [Table.Writers].
func (w Writers) HaveEnded(now Writers) bool {
	return !slices.ContainsFunc(w, func(writer string) bool { return slices.Contains(now, writer) })
}

// WaitForWriters returns the transactions that are writing to the table now, and whether they have ended
// within the timeout. The rows of every commit before the call are visible then.
func (t Table) WaitForWriters(ctx context.Context, conn *pg.Conn, timeout time.Duration) (writers Writers, haveEnded bool, err error) {
	if writers, err = t.Writers(ctx, conn); err != nil || len(writers) == 0 {
		return nil, err == nil, err
	}

	haveEnded, err = poll.Until(ctx, timeout, poll.Interval, func() (bool, error) {
		now, err := t.Writers(ctx, conn)

		return writers.HaveEnded(now), err
	})

	return writers, haveEnded, err
}
