package inbox

import (
	"context"
	"errors"
	"log/slog"
	"slices"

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
//
// With Config.Ordered, the same statement takes a shared advisory lock on each event's aggregate, which
// keeps the retry of a dead letter of that aggregate from running at the same time.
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
	if key, isNeeded := s.aggregateLockKey(event); isNeeded {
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
		if key, isNeeded := s.aggregateLockKey(&j.event); isNeeded {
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

const deleteInboxRowSQL = "DELETE FROM {schema}.inbox WHERE consumer = $1 AND event_id = $2 AND xmin = $3::text::xid"

// unclaimIfCommitted cleans up after a handler that has executed a COMMIT statement of its own.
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

const findHandledSQL = "SELECT event_id FROM {schema}.inbox WHERE consumer = $1 AND event_id = ANY ($2)"

// findHandled returns the subset of ids that have an inbox row.
func (s *store) findHandled(ctx context.Context, ids []string) (map[string]bool, error) {
	ctx, cancel := context.WithTimeout(ctx, statementTimeout)
	defer cancel()

	// ForEachRow returns the error of Query too.
	rows, _ := s.pool.Query(ctx, s.sql(findHandledSQL), unprepared, s.cfg.Name, ids)

	var id string
	handled := map[string]bool{}
	_, err := pgx.ForEachRow(rows, []any{&id}, func() error {
		handled[id] = true
		return nil
	})

	return handled, err
}
