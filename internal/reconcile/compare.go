package reconcile

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/jsadmin"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Stream is the part of [jsadmin.Reader] that this package uses.
type Stream interface {
	Status(ctx context.Context) (sink.StreamStatus, error)
	Message(ctx context.Context, sequence uint64) (*jsadmin.MessageInfo, error)
	FirstSince(ctx context.Context, at time.Time) (*jsadmin.MessageInfo, error)
	Scan(ctx context.Context, firstSeq, lastSeq uint64, visit func(*jsadmin.MessageInfo) error) error
}

// stallTimeout is how long a step that should take moments may make no progress.
var stallTimeout = 30 * time.Second

// comparison finds outbox rows that have not been delivered. It works by elimination: rows become
// candidates, and each kind of evidence then rules some of them out.
type comparison struct {
	outbox    config.Outbox
	table     outboxtable.Table
	conn      *pgx.Conn
	ledger    receipt.Ledger
	progress  *progress.Reporter
	startedAt time.Time

	// rowFilter is the condition for the rows that the publication includes.
	rowFilter string

	// candidates is the number of rows in pg_temp.outbox_candidate.
	candidates int64

	// sawPending means that the slot was read and had undelivered events.
	sawPending bool
}

// comparisonSettingsSQL forces hash joins, because the planner assumes ten events per receipt where
// there may be thousands. Nothing that a comparison writes needs to reach a synchronous standby: if
// a failover loses it, the audit finds the rows again.
const comparisonSettingsSQL = `
	SET enable_nestloop = off;
	SET enable_mergejoin = off;
	SET jit = off;
	SET work_mem = '64MB';
	SET synchronous_commit = local`

// newComparison prepares a comparison without writing anything.
func newComparison(
	ctx context.Context, conn *pgx.Conn, outbox config.Outbox, reporter *progress.Reporter,
) (*comparison, error) {
	table, err := outboxtable.Describe(ctx, conn, outbox)
	if err != nil {
		return nil, err
	}

	rowFilter, err := outboxtable.ReadRowFilter(ctx, conn, outbox)
	if err != nil {
		return nil, err
	}

	if err := exec(ctx, conn, "configure session", comparisonSettingsSQL); err != nil {
		return nil, err
	}

	return &comparison{
		outbox:    outbox,
		table:     table,
		conn:      conn,
		ledger:    receipt.NewLedger(conn, outbox),
		progress:  reporter,
		startedAt: time.Now(),
		rowFilter: rowFilter,
	}, nil
}

// sql is [outboxtable.Table.SQL] with the additional placeholder {row_filter}.
func (c *comparison) sql(statement string, pairs ...string) string {
	return c.table.SQL(statement, append(pairs, "{row_filter}", c.rowFilter)...)
}

const createWorkTablesSQL = `
	CREATE TEMPORARY TABLE outbox_candidate (event_id text);

	-- Messages read back from the stream. A replay, retry or repair is not an original.
	CREATE TEMPORARY TABLE outbox_message (event_id text, sequence bigint, is_original boolean);

	-- Events that the slot has yet to deliver.
	CREATE TEMPORARY TABLE outbox_pending (event_id text)`

func (c *comparison) createWorkTables(ctx context.Context) error {
	return exec(ctx, c.conn, "create temporary tables", createWorkTablesSQL)
}

// tryLockSQL also makes the server notice a killed client soon, and release its lock.
const tryLockSQL = `
	SELECT pg_try_advisory_lock(hashtext('outbox-cdc recover'), hashtext($1::text))
	FROM set_config('client_connection_check_interval', '200ms', false)`

// beginExclusive creates the work tables once no other verify or recover is running for the slot.
// Two of them would queue the same rows.
func (c *comparison) beginExclusive(ctx context.Context) error {
	c.progress.Begin("waiting for another verify or recover", 0)

	locked, err := poll(ctx, stallTimeout, 100*time.Millisecond, func() (locked bool, err error) {
		err = c.conn.QueryRow(ctx, tryLockSQL, c.outbox.Slot).Scan(&locked)
		return locked, err
	})
	if err != nil {
		return fmt.Errorf("lock slot %s: %w", c.outbox.Slot, err)
	}
	if !locked {
		return fault.NewTransient("another verify or recover is running for slot "+c.outbox.Slot, "", nil)
	}

	return c.createWorkTables(ctx)
}

// allRows is the {condition} that excludes nothing.
const allRows = "true"

// Queries that select candidates. A row without an event ID cannot be identified; the forwarder
// turns it into a dead letter.
const (
	rowsSQL = `
		SELECT {event_id}
		FROM {outbox} o
		WHERE {row_filter} AND {condition} AND {event_id} <> ''`

	// unsettledRowsSQL selects the rows that have neither a receipt nor a dead letter.
	unsettledRowsSQL = `
		WITH settled AS (
			SELECT unnest(event_ids) AS event_id
			FROM {schema}.outbox_receipt
			WHERE source = $1::text AND stored_at >= $2::timestamptz
			UNION ALL
			SELECT event_id
			FROM {schema}.outbox_dead_letter
			WHERE split_part(source, '/', 2) = $1::text AND resolution IS DISTINCT FROM 'retried'
		)
		SELECT {event_id}
		FROM {outbox} o
		WHERE {row_filter} AND {condition} AND {event_id} <> ''
		  AND NOT EXISTS (SELECT FROM settled WHERE settled.event_id = {event_id})`
)

// selectCandidates replaces the candidates with the rows of a query that satisfy a condition.
func (c *comparison) selectCandidates(ctx context.Context, query, condition string, args ...any) error {
	c.progress.Begin("reading the table", 0)

	if err := exec(ctx, c.conn, "clear candidates", "TRUNCATE pg_temp.outbox_candidate"); err != nil {
		return err
	}

	result, err := c.conn.Exec(ctx, "INSERT INTO pg_temp.outbox_candidate "+c.sql(query, "{condition}", condition), args...)
	if err != nil {
		return fmt.Errorf("read %s: %w", c.outbox.Table, err)
	}
	c.candidates = result.RowsAffected()

	return exec(ctx, c.conn, "analyze candidates", "ANALYZE pg_temp.outbox_candidate")
}

// Queries that select evidence.
const (
	inStreamSQL = `SELECT event_id FROM pg_temp.outbox_message`

	// A void receipt counts, because the leader republishes its events.
	receiptedSQL = `
		SELECT unnest(event_ids) AS event_id
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND stored_at >= $2`

	// A retried dead letter does not count, because its event is to be published after all.
	pendingOrDeadSQL = `
		SELECT event_id FROM pg_temp.outbox_pending
		UNION ALL
		SELECT event_id
		FROM {schema}.outbox_dead_letter
		WHERE split_part(source, '/', 2) = $1 AND resolution IS DISTINCT FROM 'retried'`
)

const ruleOutSQL = `
	DELETE FROM pg_temp.outbox_candidate candidate
	USING ({evidence}) evidence
	WHERE evidence.event_id = candidate.event_id`

// ruleOut removes the candidates whose event IDs a query returns, and returns their number.
func (c *comparison) ruleOut(ctx context.Context, query string, args ...any) (int64, error) {
	if c.candidates == 0 {
		return 0, nil
	}

	c.progress.Begin("comparing event IDs", 0)

	result, err := c.conn.Exec(ctx, c.sql(ruleOutSQL, "{evidence}", c.sql(query)), args...)
	if err != nil {
		return 0, fmt.Errorf("compare rows of %s: %w", c.outbox.Table, err)
	}
	c.candidates -= result.RowsAffected()

	return result.RowsAffected(), nil
}

// narrowToGap removes the candidates that need not be queued. What remains is a gap.
func (c *comparison) narrowToGap(ctx context.Context) error {
	if _, err := c.ruleOut(ctx, inStreamSQL); err != nil {
		return err
	}
	if _, err := c.ruleOut(ctx, pendingOrDeadSQL, c.outbox.Source); err != nil {
		return err
	}

	// Most candidates were merely in flight, so the recent receipts usually rule out all of them.
	if _, err := c.ruleOut(ctx, receiptedSQL, c.outbox.Source, c.startedAt.Add(-time.Minute)); err != nil {
		return err
	}

	_, err := c.ruleOut(ctx, receiptedSQL, c.outbox.Source, time.Time{})

	return err
}

// isCandidate is the condition for the outbox rows that are still candidates.
const isCandidate = `{event_id} IN (SELECT event_id FROM pg_temp.outbox_candidate)`

const markPendingSQL = `INSERT INTO pg_temp.outbox_pending SELECT event_id FROM pg_temp.outbox_candidate`

// queueCandidates passes the candidates through the replay table, and returns the number of rows.
func (c *comparison) queueCandidates(ctx context.Context, tx pgx.Tx, reason outboxtable.Reason) (int64, error) {
	if c.candidates == 0 {
		return 0, nil
	}

	c.progress.Begin("queuing rows", 0)

	queued, err := c.table.QueueRows(ctx, tx, reason, c.sql(isCandidate))
	if err != nil {
		return 0, err
	}

	return queued, exec(ctx, tx, "record queued events", markPendingSQL)
}
