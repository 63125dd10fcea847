package reconcile

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

const (
	auditInterval = time.Minute

	// fullAuditInterval is how often the cursor is ignored, to catch rows with an out-of-order key.
	fullAuditInterval = time.Hour

	// firstFullAuditDelay is shorter than fullAuditInterval, so that a process that is restarted
	// often still runs a full pass.
	firstFullAuditDelay = 10 * time.Minute

	// auditRestFactor limits scans of the whole table to 1% of the time.
	auditRestFactor = 100

	// minCursorAdvance is how many rows a pass must check before the cursor moves. Checking fewer
	// rows again is cheap, and avoids a write.
	minCursorAdvance = 10_000

	// obsoleteReceiptAge is the age at which a receipt is deleted if none of its rows remain.
	obsoleteReceiptAge = time.Hour
)

// AuditResult is the result of one pass of an [Auditor].
type AuditResult struct {
	// Rows is the number of rows checked, which is all of them if Full is set.
	Rows int64
	Full bool

	// GapEvents is the number of rows that have no receipt and that the slot will not deliver.
	GapEvents int64

	// Duration is the time spent in queries, excluding the wait for the slot.
	Duration time.Duration

	// NextDelay is the pause before the next pass.
	NextDelay time.Duration
}

// Auditor repeatedly compares the outbox table with the receipts. The zero value is ready for use.
//
// If the table has an indexed column that grows with time, a pass checks only the rows after a
// cursor. A row that is inserted below the cursor is found by the next full pass.
type Auditor struct {
	nextFullAt time.Time

	// proposed becomes the cursor once its writers have finished and a pass has found no gap.
	proposed *proposedCursor
}

// proposedCursor is the end of the table at some moment.
type proposedCursor struct {
	receipt.AuditCursor

	// writers are the transactions that might still commit rows below the key.
	writers []string
}

// Run performs one pass and stores its result. A pass over an unchanged table writes nothing. It
// needs a connection of its own and a running leader.
func (a *Auditor) Run(ctx context.Context, conn *pgx.Conn, outbox config.Outbox) (AuditResult, error) {
	c, err := newComparison(ctx, conn, outbox, new(progress.Reporter))
	if err != nil {
		return AuditResult{}, err
	}

	before, err := c.ledger.SourceState(ctx)
	if err != nil {
		return AuditResult{}, err
	}

	nextCursor, err := a.nextCursor(ctx, c)
	if err != nil {
		return AuditResult{}, err
	}

	result, err := a.check(ctx, c, before.AuditCursor)
	if err != nil {
		return AuditResult{}, err
	}

	// An outbox that was installed without setup needs no backfill if it has no older rows.
	if result.Full && result.GapEvents == 0 {
		if err := c.ledger.RecordBackfill(ctx); err != nil {
			return AuditResult{}, err
		}
	}

	after := before
	after.GapEvents = result.GapEvents

	// Rows that are still in the slot have to be checked again, because it may yet skip them.
	allDelivered := result.GapEvents == 0 && !c.sawPending
	worthAdvancing := nextCursor != nil &&
		result.Rows >= minCursorAdvance &&
		!sameCursor(nextCursor, before.AuditCursor)

	if allDelivered && worthAdvancing {
		after.AuditCursor = nextCursor
	} else if result.GapEvents > 0 && result.Full {
		// The gap may lie below the cursor, where the next pass would overlook it.
		after.AuditCursor = nil
	}

	if after == before {
		return result, nil
	}

	return result, c.ledger.SaveAudit(ctx, after)
}

func sameCursor(a, b *receipt.AuditCursor) bool {
	return b != nil && a.Column == b.Column && a.Key == b.Key
}

// check looks for a gap and schedules the next pass. A full pass also deletes obsolete receipts.
func (a *Auditor) check(ctx context.Context, c *comparison, cursor *receipt.AuditCursor) (AuditResult, error) {
	if a.nextFullAt.IsZero() {
		a.nextFullAt = time.Now().Add(firstFullAuditDelay)
	}
	if time.Now().After(a.nextFullAt) {
		cursor = nil
	}

	result, err := c.findGap(ctx, cursor, slotAccess{copyIfSlow: true})
	if err != nil {
		return result, err
	}

	if result.Full {
		startedAt := time.Now()
		if err := c.deleteObsoleteReceipts(ctx, obsoleteReceiptAge); err != nil {
			return result, err
		}

		result.Duration += time.Since(startedAt)
		a.nextFullAt = time.Now().Add(max(fullAuditInterval, auditRestFactor*result.Duration))
	}

	// The next pass is as expensive as this one if the cursor cannot advance.
	result.NextDelay = auditInterval
	isStuck := c.table.AuditKey() == nil || result.GapEvents > 0
	if isStuck {
		result.NextDelay = max(auditInterval, auditRestFactor*result.Duration)
	}

	return result, nil
}

const (
	integerCursorSQL = `SELECT coalesce(max(o.{key}), 0)::text, now() FROM {outbox} o`

	// A timestamp may be taken some time before its row is inserted, and by another clock.
	timeCursorSQL = `
		SELECT least(max(o.{key}), now() - interval '5 minutes')::text, now() - interval '6 minutes'
		FROM {outbox} o`

	writersSQL = `
		SELECT coalesce(array_agg(virtualtransaction), '{}')
		FROM pg_locks
		WHERE mode = 'RowExclusiveLock'
		  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
		  AND (relation = $1::text::regclass OR relation IN (SELECT relid FROM pg_partition_tree($1::text::regclass)))`
)

// nextCursor returns a cursor below which every row is visible by now, or nil if there is none yet.
func (a *Auditor) nextCursor(ctx context.Context, c *comparison) (*receipt.AuditCursor, error) {
	key := c.table.AuditKey()
	if key == nil {
		return nil, nil
	}

	query := integerCursorSQL
	if key.IsTime {
		query = timeCursorSQL
	}
	query = c.sql(query, "{key}", key.Identifier)

	current := &proposedCursor{AuditCursor: receipt.AuditCursor{Column: key.Identifier}}
	if err := c.conn.QueryRow(ctx, query).Scan(&current.Key, &current.ReceiptsSince); err != nil {
		return nil, fmt.Errorf("read the end of %s: %w", c.outbox.Table, err)
	}
	if err := c.conn.QueryRow(ctx, writersSQL, c.outbox.Table.Sanitize()).Scan(&current.writers); err != nil {
		return nil, fmt.Errorf("list writers of %s: %w", c.outbox.Table, err)
	}

	if a.proposed == nil || len(current.writers) == 0 {
		a.proposed = current
	}

	isStillOpen := func(writer string) bool { return slices.Contains(current.writers, writer) }
	if slices.ContainsFunc(a.proposed.writers, isStillOpen) {
		return nil, nil
	}

	ready := a.proposed
	a.proposed = current

	return &ready.AuditCursor, nil
}

// The count statements return the number of rows to check, and how many of them have neither a
// receipt nor a dead letter. They write nothing, unlike the statements that select those rows.
const (
	countUnsettledSQL = `
		WITH settled AS (
			SELECT unnest(event_ids) AS event_id
			FROM {schema}.outbox_receipt
			WHERE source = $1::text
			UNION ALL
			SELECT event_id
			FROM {schema}.outbox_dead_letter
			WHERE split_part(source, '/', 2) = $1::text AND resolution IS DISTINCT FROM 'retried'
		)
		SELECT (SELECT count(*) FROM {outbox}),
		       (SELECT count(*)
		        FROM {outbox} o
		        WHERE {row_filter} AND {event_id} <> ''
		          AND NOT EXISTS (SELECT FROM settled WHERE settled.event_id = {event_id}))`

	countUnsettledAfterCursorSQL = `
		WITH settled AS (
			SELECT unnest(event_ids) AS event_id
			FROM {schema}.outbox_receipt
			WHERE source = $1::text AND stored_at >= $2::timestamptz
			UNION ALL
			SELECT event_id
			FROM {schema}.outbox_dead_letter
			WHERE split_part(source, '/', 2) = $1::text AND resolution IS DISTINCT FROM 'retried'
		)
		SELECT (SELECT count(*) FROM {outbox} o WHERE o.{key} > $3),
		       (SELECT count(*)
		        FROM {outbox} o
		        WHERE o.{key} > $3 AND {row_filter} AND {event_id} <> ''
		          AND NOT EXISTS (SELECT FROM settled WHERE settled.event_id = {event_id}))`

	selectUnsettledAfterCursorSQL = `
		WITH settled AS (
			SELECT unnest(event_ids) AS event_id
			FROM {schema}.outbox_receipt
			WHERE source = $1::text AND stored_at >= $2::timestamptz
			UNION ALL
			SELECT event_id
			FROM {schema}.outbox_dead_letter
			WHERE split_part(source, '/', 2) = $1::text AND resolution IS DISTINCT FROM 'retried'
		)
		INSERT INTO pg_temp.outbox_candidate
		SELECT {event_id}
		FROM {outbox} o
		WHERE o.{key} > $3 AND {row_filter} AND {event_id} <> ''
		  AND NOT EXISTS (SELECT FROM settled WHERE settled.event_id = {event_id})`

	// reachesCursorSQL is false if the table ends before the cursor, as after RESTART IDENTITY.
	reachesCursorSQL = `SELECT coalesce(max(o.{key}) >= $1, false) FROM {outbox} o`
)

// auditScope holds the statements for the rows that a pass checks. Both take the same arguments.
type auditScope struct {
	isFull    bool
	countSQL  string
	selectSQL string
	args      []any
}

// scopeAfter returns the rows after a cursor, or the whole table if the cursor does not apply.
func (c *comparison) scopeAfter(ctx context.Context, cursor *receipt.AuditCursor) (auditScope, error) {
	wholeTable := auditScope{
		isFull:    true,
		countSQL:  c.sql(countUnsettledSQL),
		selectSQL: c.sql(selectUnsettledSQL),
		args:      []any{c.outbox.Source},
	}

	key := c.table.AuditKey()

	cursorMatchesKey := cursor != nil && key != nil && cursor.Column == key.Identifier
	if !cursorMatchesKey {
		return wholeTable, nil
	}

	var reachesCursor bool

	query := c.sql(reachesCursorSQL, "{key}", key.Identifier)
	if err := c.conn.QueryRow(ctx, query, cursor.Key).Scan(&reachesCursor); err != nil {
		return auditScope{}, fmt.Errorf("read the end of %s: %w", c.outbox.Table, err)
	}
	if !reachesCursor {
		return wholeTable, nil
	}

	return auditScope{
		countSQL:  c.sql(countUnsettledAfterCursorSQL, "{key}", key.Identifier),
		selectSQL: c.sql(selectUnsettledAfterCursorSQL, "{key}", key.Identifier),
		args:      []any{c.outbox.Source, cursor.ReceiptsSince, cursor.Key},
	}, nil
}

// findGap counts the rows after a cursor, or in the whole table, that the slot has skipped.
func (c *comparison) findGap(ctx context.Context, cursor *receipt.AuditCursor, access slotAccess) (AuditResult, error) {
	startedAt := time.Now()

	scope, err := c.scopeAfter(ctx, cursor)
	if err != nil {
		return AuditResult{}, err
	}

	result := AuditResult{Full: scope.isFull}
	if !result.Full {
		// Outdated statistics must not turn this into a scan of the whole table.
		if err := exec(ctx, c.conn, "configure session", "SET enable_seqscan = off"); err != nil {
			return result, err
		}
	}

	// Count first, because temporary tables and the barrier would write WAL on an idle server.
	var unsettled int64
	if err := c.conn.QueryRow(ctx, scope.countSQL, scope.args...).Scan(&result.Rows, &unsettled); err != nil {
		return result, fmt.Errorf("compare %s with its receipts: %w", c.outbox.Table, err)
	}

	if unsettled == 0 {
		result.Duration = time.Since(startedAt)
		return result, nil
	}

	if err := c.createWorkTables(ctx); err != nil {
		return result, err
	}
	if err := c.selectCandidates(ctx, scope.selectSQL, scope.args...); err != nil {
		return result, err
	}

	waitingSince := time.Now()
	if err := c.waitForSlot(ctx, access); err != nil {
		return result, err
	}
	waited := time.Since(waitingSince)

	err = c.narrowToGap(ctx)
	result.GapEvents = c.candidates
	result.Duration = time.Since(startedAt) - waited

	return result, err
}

// deleteObsoleteReceiptsSQL deletes receipts that no longer name any row. It keeps the last $2
// seconds, so that events lost in a rollback can still be counted, and one older receipt to fall
// back to. Number 0 records the backfill.
const deleteObsoleteReceiptsSQL = `
	WITH old AS (
		SELECT id, event_ids
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND state <> 'void' AND number IS DISTINCT FROM 0
		  AND stored_at < now() - make_interval(secs => $2)
		  AND coalesce(number, 0) < (
			SELECT max(number)
			FROM {schema}.outbox_receipt
			WHERE source = $1 AND state = 'stored' AND stored_at < now() - make_interval(secs => $2))
	), in_use AS (
		SELECT named.id
		FROM (SELECT id, unnest(event_ids) AS event_id FROM old) named
		JOIN {outbox} o ON {event_id} = named.event_id
	)
	DELETE FROM {schema}.outbox_receipt
	WHERE id IN (SELECT id FROM old EXCEPT SELECT id FROM in_use)`

func (c *comparison) deleteObsoleteReceipts(ctx context.Context, minAge time.Duration) error {
	c.progress.Begin("deleting obsolete receipts", 0)

	return exec(ctx, c.conn, "delete obsolete receipts", c.sql(deleteObsoleteReceiptsSQL), c.outbox.Source, minAge.Seconds())
}
