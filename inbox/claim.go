package inbox

import (
	"context"
	"errors"
	"hash/fnv"
	"log/slog"
	"slices"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5"
)

// claim is the result of inserting the inbox rows of a batch. The transaction that inserts an event's
// row has claimed the event, and calls the handler. A later delivery finds the row, and is a duplicate.
type claim struct {
	// jobs are the messages whose inbox rows are new.
	jobs []*job

	// xid is the ID of the transaction, and thus the xmin of those rows. It is empty for a batch of one.
	xid string
}

const (
	// claimSQL claims the events $2 for consumer $1, and tries the advisory locks $3. It returns:
	//
	//   - the IDs whose rows are new;
	//   - the ID of the transaction, which is the xmin of those rows; see unclaimIfCommitted;
	//   - whether it got every lock, which is true if there are none.
	claimSQL = `
WITH inserted AS (
    INSERT INTO {schema}.inbox (consumer, event_id)
    SELECT $1, unnest($2::text[])
    ON CONFLICT DO NOTHING
    RETURNING event_id
)
SELECT ARRAY(TABLE inserted),
       pg_current_xact_id()::xid::text,
       (SELECT bool_and(pg_try_advisory_xact_lock_shared(key)) FROM unnest($3::bigint[]) AS key) IS NOT FALSE`

	// claimOneSQL is claimSQL for one event, and cheaper for PostgreSQL. It returns no row for a
	// duplicate, and otherwise whether it got the lock $3. That is NULL if the event needs none,
	// which counts as success.
	claimOneSQL = `
INSERT INTO {schema}.inbox (consumer, event_id)
VALUES ($1, $2)
ON CONFLICT DO NOTHING
RETURNING pg_try_advisory_xact_lock_shared($3::bigint) IS NOT FALSE`
)

// claim inserts the inbox rows of jobs, and sets the result of each duplicate. It returns errLocked
// if another transaction has locked one of the rows or aggregates.
func (s *store) claim(ctx context.Context, tx pgx.Tx, jobs []*job) (claimed claim, err error) {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	var inserted []string

	insert := func() (err error) {
		if len(jobs) == 1 {
			inserted, err = s.claimOne(ctx, tx, &jobs[0].event)
		} else {
			inserted, claimed.xid, err = s.claimMany(ctx, tx, jobs)
		}

		return err
	}

	if slices.ContainsFunc(jobs, (*job).mayBeLocked) {
		err = withLockTimeout(ctx, tx, probeLockTimeout, insert)
	} else {
		err = insert()
	}

	if err != nil {
		return claim{}, timeoutAsLocked(err)
	}

	claimed.jobs = make([]*job, 0, len(inserted))
	for _, j := range jobs {
		i := slices.Index(inserted, j.event.ID)
		if i < 0 {
			j.result = resultDuplicate
			continue
		}

		// A batch can contain an event twice. Only the first occurrence gets the row.
		inserted = slices.Delete(inserted, i, i+1)
		claimed.jobs = append(claimed.jobs, j)
	}

	return claimed, nil
}

func (s *store) claimOne(ctx context.Context, tx pgx.Tx, event *Event) (inserted []string, err error) {
	var lock *int64
	if key, isNeeded := s.aggregateLock(event); isNeeded {
		lock = &key
	}

	var hasLock bool

	err = tx.QueryRow(ctx, s.sql(claimOneSQL), s.cfg.Name, event.ID, lock).Scan(&hasLock)
	switch {
	case errors.Is(err, pgx.ErrNoRows):
		return nil, nil
	case err != nil:
		return nil, err
	case !hasLock:
		return nil, errLocked
	default:
		return []string{event.ID}, nil
	}
}

func (s *store) claimMany(ctx context.Context, tx pgx.Tx, jobs []*job) (inserted []string, xid string, err error) {
	var locks []int64

	for _, j := range jobs {
		if key, isNeeded := s.aggregateLock(&j.event); isNeeded {
			locks = append(locks, key)
		}
	}

	var hasLocks bool

	err = tx.QueryRow(ctx, s.sql(claimSQL), s.cfg.Name, eventIDs(jobs), locks).Scan(&inserted, &xid, &hasLocks)
	if err == nil && !hasLocks {
		err = errLocked
	}

	return inserted, xid, err
}

const (
	// probeLockTimeout is for rows that may be locked. A frozen process may hold the rows of whole batches, and
	// waiting for each of them in turn would occupy the workers for minutes.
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

const deleteInboxRowSQL = "DELETE FROM {schema}.inbox WHERE consumer = $1 AND event_id = $2 AND xmin = $3::text::xid"

// unclaimIfCommitted cleans up after a handler that bypassed guardedTx with a COMMIT statement.
// That also commits the inbox rows of the rest of the batch, whose events would then be mistaken for
// duplicates.
//
// The connection looks the same after a ROLLBACK statement, when another process may have handled
// those events since. So only rows that transaction xid inserted are deleted.
func (s *store) unclaimIfCommitted(ctx context.Context, conn *pgx.Conn, xid string, unhandled []*job) {
	if conn.PgConn().TxStatus() != txStatusIdle {
		return
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), statementTimeout)
	defer cancel()

	for _, j := range unhandled {
		if _, err := conn.Exec(ctx, s.sql(deleteInboxRowSQL), s.cfg.Name, j.event.ID, xid); err != nil {
			s.cfg.logEvent(ctx, slog.LevelError, "the event is lost: an earlier handler committed its inbox row", &j.event,
				slog.Any("error", err))
		}
	}
}

// aggregateLocks is the number of advisory locks that the aggregates of a consumer share. It bounds the entries in
// PostgreSQL's lock table, whatever Config.Batch is.
const aggregateLocks = 1024

// aggregateLock returns the key of the advisory lock for the event's aggregate, if it needs one.
//
// With Config.Ordered, two events of an aggregate must not run at once. Say that an operator retries
// a dead letter of order 7 while a newer event of order 7 is being handled. Any process may read that
// retry from the table, so only PostgreSQL can keep the two apart: a worker takes this lock in shared
// mode, and a retry takes it exclusively.
func (s *store) aggregateLock(event *Event) (key int64, isNeeded bool) {
	if !s.cfg.Ordered || event.AggregateID == "" {
		return 0, false
	}

	consumer := hashOf(s.cfg.Table.schema(), s.cfg.Name)
	aggregate := hashOf(event.AggregateType, event.AggregateID) % aggregateLocks

	// The high bits keep the locks of different consumers apart.
	return int64(consumer)<<31 | int64(aggregate), true
}

func hashOf(first, second string) uint32 {
	hash := fnv.New32a()
	hash.Write([]byte(first + "\x00" + second))

	return hash.Sum32()
}

const lockAggregateSQL = "SELECT pg_advisory_xact_lock($1::bigint)"

// lockAggregate waits until no other event of the aggregate is running, and keeps it so until tx ends.
// It returns errLocked after aggregateLockTimeout.
func (s *store) lockAggregate(ctx context.Context, tx pgx.Tx, event *Event) error {
	key, isNeeded := s.aggregateLock(event)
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
