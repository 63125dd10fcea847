package inbox

import (
	"context"
	"fmt"
	"time"
)

const (
	pruneInterval  = time.Hour
	pruneBatchSize = 5000
)

// pruneSQL deletes up to $3 inbox rows of consumer $1 that are older than $2, and returns their
// number:
//
//   - expired selects and locks them, except for those of open dead letters (resolved_at IS NULL);
//   - deleted_attempts deletes the failure counts of that age;
//   - removed_payloads empties the dead letters that have been resolved for that long;
//   - deleted_rows deletes the expired rows.
//
// PostgreSQL runs the last three although the final SELECT does not refer to them.
const pruneSQL = `
WITH expired AS MATERIALIZED (
    SELECT event_id
    FROM {schema}.inbox i
    WHERE consumer = $1
      AND processed_at < now() - $2::interval
      AND NOT EXISTS (
          SELECT FROM {schema}.inbox_dead_letter d
          WHERE d.consumer = i.consumer AND d.event_id = i.event_id AND d.resolved_at IS NULL)
    ORDER BY processed_at
    LIMIT $3
    FOR UPDATE OF i SKIP LOCKED
), deleted_attempts AS (
    DELETE FROM {schema}.inbox_attempt
    WHERE consumer = $1 AND last_failed_at < now() - $2::interval
), removed_payloads AS (
    UPDATE {schema}.inbox_dead_letter
    SET payload = NULL
    WHERE consumer = $1 AND resolved_at < now() - $2::interval AND payload IS NOT NULL
), deleted_rows AS (
    DELETE FROM {schema}.inbox i
    USING expired
    WHERE i.consumer = $1 AND i.event_id = expired.event_id
)
SELECT count(*) FROM expired`

// Prune deletes a consumer's inbox rows that are older than retention, except those of unresolved
// dead letters, and returns how many it deleted. A pruned event is handled again if it is
// redelivered, so retention must exceed the stream's max_age plus the period in which operators may
// replay events.
//
// It also removes the payloads of the dead letters that have been resolved for longer than
// retention, which requires the UPDATE privilege on inbox_dead_letter. Their rows remain.
//
// Prune deletes 5,000 rows per statement to keep transactions short, so db should be a
// *pgxpool.Pool or a *pgx.Conn rather than a transaction. It returns [ErrInvalidConfig] if consumer
// is empty or retention is not positive.
func Prune(ctx context.Context, db DB, consumer string, retention time.Duration) (deleted int64, err error) {
	return Table{}.Prune(ctx, db, consumer, retention)
}

// Prune is like the function [Prune], but deletes from t.
func (t Table) Prune(ctx context.Context, db DB, consumer string, retention time.Duration) (deleted int64, err error) {
	if consumer == "" || retention <= 0 {
		return 0, fmt.Errorf("prune inbox: %w: a consumer and a positive retention are required", ErrInvalidConfig)
	}

	for {
		var n int64
		row := db.QueryRow(ctx, t.qualify(pruneSQL), unprepared, consumer, retention, pruneBatchSize)
		if err := row.Scan(&n); err != nil {
			return deleted, fmt.Errorf("prune inbox of consumer %s: %w", consumer, err)
		}

		deleted += n
		if n < pruneBatchSize {
			return deleted, nil
		}
	}
}

// prunePeriodically enforces Config.Retention until ctx is done.
func (s *store) prunePeriodically(ctx context.Context) {
	for {
		_, err := s.cfg.Table.Prune(ctx, s.pool, s.cfg.Name, s.cfg.Retention)
		if err != nil && ctx.Err() == nil {
			s.cfg.Logger.Warn("cannot prune the inbox", "error", err)
		}

		if !sleepWithJitter(ctx, pruneInterval) {
			return
		}
	}
}
