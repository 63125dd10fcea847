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

// sql is [outboxtable.Table.SQL] with the additional placeholder {row_filter}. That is the only
// condition that is substituted: it is an expression that the publication's owner has written.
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
// Two of them would queue the same rows. With a timeout of zero, it tries only once.
func (c *comparison) beginExclusive(ctx context.Context, timeout time.Duration) error {
	c.progress.Begin("waiting for another verify or recover", 0)

	locked, err := poll(ctx, timeout, 100*time.Millisecond, func() (locked bool, err error) {
		err = c.conn.QueryRow(ctx, tryLockSQL, c.outbox.Slot).Scan(&locked)
		return locked, err
	})
	if err != nil {
		return fmt.Errorf("lock slot %s: %w", c.outbox.Slot, err)
	}
	if !locked {
		return fault.NewTransient("another verify or recover is running for slot "+c.outbox.Slot, "wait until it has finished", nil)
	}

	return c.createWorkTables(ctx)
}

// Statements that select candidates. A row without an event ID cannot be identified; the forwarder
// turns it into a dead letter.
const (
	selectAllSQL = `
		INSERT INTO pg_temp.outbox_candidate
		SELECT {event_id}
		FROM {outbox} o
		WHERE {row_filter} AND {event_id} <> ''`

	// selectUnsettledSQL selects the rows that have neither a receipt nor a dead letter.
	selectUnsettledSQL = `
		WITH settled AS (
			SELECT unnest(event_ids) AS event_id
			FROM {schema}.outbox_receipt
			WHERE source = $1::text
			UNION ALL
			SELECT event_id
			FROM {schema}.outbox_dead_letter
			WHERE split_part(source, '/', 2) = $1::text AND resolution IS DISTINCT FROM 'retried'
		)
		INSERT INTO pg_temp.outbox_candidate
		SELECT {event_id}
		FROM {outbox} o
		WHERE {row_filter} AND {event_id} <> ''
		  AND NOT EXISTS (SELECT FROM settled WHERE settled.event_id = {event_id})`
)

// selectCandidates replaces the candidates with those that a statement inserts. The caller has
// already substituted its placeholders.
func (c *comparison) selectCandidates(ctx context.Context, statement string, args ...any) error {
	c.progress.Begin("reading the table", 0)

	if err := exec(ctx, c.conn, "clear candidates", "TRUNCATE pg_temp.outbox_candidate"); err != nil {
		return err
	}

	result, err := c.conn.Exec(ctx, statement, args...)
	if err != nil {
		return fmt.Errorf("read %s: %w", c.outbox.Table, err)
	}
	c.candidates = result.RowsAffected()

	return exec(ctx, c.conn, "analyze candidates", "ANALYZE pg_temp.outbox_candidate")
}

// Statements that rule out candidates.
const (
	ruleOutInStreamSQL = `
		DELETE FROM pg_temp.outbox_candidate candidate
		USING pg_temp.outbox_message message
		WHERE message.event_id = candidate.event_id`

	// A void receipt counts, because the leader republishes its events.
	ruleOutReceiptedSQL = `
		WITH receipted AS (
			SELECT unnest(event_ids) AS event_id
			FROM {schema}.outbox_receipt
			WHERE source = $1 AND stored_at >= $2
		)
		DELETE FROM pg_temp.outbox_candidate candidate
		USING receipted
		WHERE receipted.event_id = candidate.event_id`

	// A retried dead letter does not count, because its event is to be published after all.
	ruleOutPendingOrDeadSQL = `
		WITH pending_or_dead AS (
			SELECT event_id FROM pg_temp.outbox_pending
			UNION ALL
			SELECT event_id
			FROM {schema}.outbox_dead_letter
			WHERE split_part(source, '/', 2) = $1 AND resolution IS DISTINCT FROM 'retried'
		)
		DELETE FROM pg_temp.outbox_candidate candidate
		USING pending_or_dead
		WHERE pending_or_dead.event_id = candidate.event_id`
)

// ruleOut runs a statement that deletes candidates, and returns their number.
func (c *comparison) ruleOut(ctx context.Context, statement string, args ...any) (int64, error) {
	if c.candidates == 0 {
		return 0, nil
	}

	c.progress.Begin("comparing event IDs", 0)

	result, err := c.conn.Exec(ctx, c.sql(statement), args...)
	if err != nil {
		return 0, fmt.Errorf("compare rows of %s: %w", c.outbox.Table, err)
	}
	c.candidates -= result.RowsAffected()

	return result.RowsAffected(), nil
}

// narrowToGap removes the candidates that need not be queued. What remains is a gap.
func (c *comparison) narrowToGap(ctx context.Context) error {
	if _, err := c.ruleOut(ctx, ruleOutInStreamSQL); err != nil {
		return err
	}
	if _, err := c.ruleOut(ctx, ruleOutPendingOrDeadSQL, c.outbox.Source); err != nil {
		return err
	}

	// Most candidates were merely in flight, so the recent receipts usually rule out all of them.
	if _, err := c.ruleOut(ctx, ruleOutReceiptedSQL, c.outbox.Source, c.startedAt.Add(-time.Minute)); err != nil {
		return err
	}

	_, err := c.ruleOut(ctx, ruleOutReceiptedSQL, c.outbox.Source, time.Time{})

	return err
}

const (
	queueCandidatesSQL = `
		INSERT INTO {replay} ({mapped_columns}, reason)
		SELECT {mapped_columns}, $1::text
		FROM {outbox} o
		WHERE {row_filter} AND {event_id} IN (SELECT event_id FROM pg_temp.outbox_candidate)
		ORDER BY {order}`

	markPendingSQL = `INSERT INTO pg_temp.outbox_pending SELECT event_id FROM pg_temp.outbox_candidate`
)

// queueCandidates passes the candidates through the replay table, and returns the number of rows.
func (c *comparison) queueCandidates(ctx context.Context, tx pgx.Tx, reason outboxtable.Reason) (int64, error) {
	if c.candidates == 0 {
		return 0, nil
	}

	if err := c.requireBackfill(ctx); err != nil {
		return 0, err
	}

	c.progress.Begin("queuing rows", 0)

	queued, err := c.table.Queue(ctx, tx, c.sql(queueCandidatesSQL), reason)
	if err != nil {
		return 0, err
	}

	return queued, exec(ctx, tx, "record queued events", markPendingSQL)
}
