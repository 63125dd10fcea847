package inbox

import (
	"context"
	"hash/fnv"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"
)

// aggregateLockKey returns the key of the advisory lock for the event's aggregate, if it needs one.
//
// With Config.Ordered, two events of an aggregate must not run at once. Say that an operator retries
// a dead letter of order 7 while a newer event of order 7 is being handled. Any process may read that
// retry from the table, so only PostgreSQL can keep the two apart: a worker takes this lock in shared
// mode, and a retry takes it exclusively.
func (s *store) aggregateLockKey(event *Event) (key int64, isNeeded bool) {
	if !s.cfg.Ordered || event.AggregateID == "" {
		return 0, false
	}

	consumer := hashOf(s.cfg.Table.schema(), s.cfg.Name)
	aggregate := hashOf(event.AggregateType, event.AggregateID) % aggregateLocks

	// The high bits keep the locks of different consumers apart.
	return int64(consumer)<<31 | int64(aggregate), true
}

// aggregateLocks is the number of advisory locks that the aggregates of a consumer share. It bounds the entries in
// PostgreSQL's lock table, whatever Config.Batch is.
const aggregateLocks = 1024

func hashOf(first, second string) uint32 {
	hash := fnv.New32a()
	hash.Write([]byte(first + "\x00" + second))

	return hash.Sum32()
}

const lockAggregateSQL = "SELECT pg_advisory_xact_lock($1::bigint)"

// lockAggregate waits until no other event of the aggregate is running, and keeps it so until tx ends.
// It returns errLocked after aggregateLockTimeout.
func (s *store) lockAggregate(ctx context.Context, tx pgx.Tx, event *Event) error {
	key, isNeeded := s.aggregateLockKey(event)
	if !isNeeded {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	err := withLockTimeout(ctx, tx, aggregateLockTimeout, func() error {
		_, err := tx.Exec(ctx, lockAggregateSQL, key)
		return err
	})

	return timeoutAsLocked(err)
}

const (
	// probeLockTimeout limits the insert of an inbox row that another process may have inserted without
	// committing. A frozen process may hold the rows of whole batches, and waiting
	// for each of them in turn would occupy the workers for minutes.
	probeLockTimeout = 20 * time.Millisecond

	// aggregateLockTimeout is how long a retry waits for the running event of its aggregate, before it is
	// postponed. The retries of other aggregates wait meanwhile. While the retry waits, no newer event of its
	// aggregate gets the lock, so a steady flow of events cannot starve the retry.
	aggregateLockTimeout = time.Second
)

const (
	shortenLockTimeoutSQL = "SELECT current_setting('lock_timeout'), set_config('lock_timeout', $1, true)"
	restoreLockTimeoutSQL = "SELECT set_config('lock_timeout', $1, true)"
)

// withLockTimeout makes the statements of a function fail rather than wait longer than timeout for a lock.
func withLockTimeout(ctx context.Context, tx pgx.Tx, timeout time.Duration, statements func() error) error {
	milliseconds := strconv.FormatInt(timeout.Milliseconds(), 10)

	var usual string
	if err := tx.QueryRow(ctx, shortenLockTimeoutSQL, milliseconds).Scan(&usual, nil); err != nil {
		return err
	}

	if err := statements(); err != nil {
		return err
	}

	// The handler's statements run under the user's own setting.
	_, err := tx.Exec(ctx, restoreLockTimeoutSQL, usual)

	return err
}
