package reconcile

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/progress"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
)

// Prover determines which rows are proven delivered, and therefore safe to delete.
type Prover struct {
	comparison *comparison
}

// NewProver returns a prover that works on conn. For the rest of the session, it forces hash joins
// and lets commits skip synchronous standbys.
func NewProver(ctx context.Context, conn *pgx.Conn, outbox config.Outbox, reporter *progress.Reporter) (*Prover, error) {
	c, err := newComparison(ctx, conn, outbox, reporter)
	if err != nil {
		return nil, err
	}

	return &Prover{comparison: c}, nil
}

const (
	selectWorkTableSQL = `INSERT INTO pg_temp.outbox_candidate SELECT event_id FROM {work_table}`

	// candidateSequencesSQL returns the range of the stream that the candidates' receipts cover.
	candidateSequencesSQL = `
		SELECT coalesce(min(first_seq), 1), coalesce(max(last_seq), 0)
		FROM (SELECT first_seq, last_seq, unnest(event_ids) AS event_id
		      FROM {schema}.outbox_receipt
		      WHERE source = $1 AND state = 'stored') named
		JOIN pg_temp.outbox_candidate USING (event_id)`

	ruleOutDiscardedSQL = `
		DELETE FROM pg_temp.outbox_candidate candidate
		USING {schema}.outbox_dead_letter dead
		WHERE dead.event_id = candidate.event_id AND split_part(dead.source, '/', 2) = $1 AND dead.resolution = 'discarded'`

	// excludeSQL excludes the remaining candidates, and every row that may still have to be published.
	// It counts the unproven rows, and those whose only flaw is a receipt younger than $3 seconds.
	excludeSQL = `
		WITH reason AS (
			SELECT event_id, false AS is_recent FROM pg_temp.outbox_candidate
			UNION ALL
			SELECT unnest(event_ids), state = 'stored' AND number <= $2
			FROM {schema}.outbox_receipt
			WHERE source = $1
			  AND (state = 'void' OR state = 'stored' AND (number > $2 OR stored_at > now() - make_interval(secs => $3)))
			UNION ALL
			SELECT event_id, false
			FROM {schema}.outbox_dead_letter
			WHERE split_part(source, '/', 2) = $1 AND resolved_at IS NULL
		), needed AS (
			SELECT coalesce(event_id, '') AS event_id, every(is_recent IS TRUE) AS is_recent
			FROM reason
			GROUP BY 1
		), excluded AS (
			DELETE FROM {work_table} listed
			USING needed
			WHERE needed.event_id = coalesce(listed.event_id, '')
			RETURNING needed.is_recent
		)
		SELECT count(*) FILTER (WHERE NOT is_recent), count(*) FILTER (WHERE is_recent)
		FROM excluded`
)

// ExcludeUnproven removes the events that are not proven delivered from a work table, and returns
// their number, separately for those whose receipt is merely too recent. The table has a text column
// event_id, and its name must be valid SQL. The method can be called only once.
//
// The proof is a receipt older than minAge whose message can be read back or has aged out. Accepted
// rows and discarded dead letters need no proof.
func (p *Prover) ExcludeUnproven(
	ctx context.Context, stream Stream, workTable string, minAge time.Duration,
) (unproven, recent int64, err error) {
	c := p.comparison

	if err := c.createWorkTables(ctx); err != nil {
		return 0, 0, err
	}
	if err := c.waitForRecentReceipts(ctx); err != nil {
		return 0, 0, err
	}
	if err := c.selectCandidates(ctx, c.sql(selectWorkTableSQL, "{work_table}", workTable)); err != nil {
		return 0, 0, err
	}
	if err := c.ruleOutReadBack(ctx, stream); err != nil {
		return 0, 0, err
	}

	state, err := receipt.Compare(ctx, c.ledger, stream)
	if err != nil {
		return 0, 0, err
	}

	if _, err := c.ruleOutAgedOut(ctx, state); err != nil {
		return 0, 0, err
	}
	if _, err := c.ruleOut(ctx, ruleOutDiscardedSQL, c.outbox.Source); err != nil {
		return 0, 0, err
	}

	statement := c.sql(excludeSQL, "{work_table}", workTable)

	err = c.conn.QueryRow(ctx, statement, c.outbox.Source, state.Valid.Number, minAge.Seconds()).Scan(&unproven, &recent)
	if err != nil {
		return 0, 0, fmt.Errorf("exclude undelivered rows: %w", err)
	}

	return unproven, recent, nil
}

// DeleteObsoleteReceipts deletes the receipts that are older than the retention period or an hour,
// and whose rows no longer exist. However short the retention, a receipt stays until its messages
// are on disk, so that the events lost in a power failure can be counted.
func (p *Prover) DeleteObsoleteReceipts(ctx context.Context, retention time.Duration) error {
	minAge := min(max(retention, receipt.SyncPeriod), obsoleteReceiptAge)

	return p.comparison.deleteObsoleteReceipts(ctx, minAge)
}

// waitForRecentReceipts gives a running leader a moment to record what it has just published. That
// matters only for a retention of seconds, and only decides whether a row goes now or next time.
func (c *comparison) waitForRecentReceipts(ctx context.Context) error {
	unusable, err := c.isSlotUnusable(ctx)
	if err != nil {
		return err
	}
	if unusable {
		return nil
	}

	barrierLSN, err := c.writeBarrier(ctx)
	if err != nil {
		return err
	}

	_, err = poll(ctx, slotPatience, slotPollInterval, func() (bool, error) {
		slot, err := c.readSlotProgress(ctx, barrierLSN)
		return slot.passed() || !slot.active, err
	})

	return err
}

// ruleOutReadBack reads the candidates' messages. Only that reveals a corrupted message, which the
// stream's state does not show.
func (c *comparison) ruleOutReadBack(ctx context.Context, stream Stream) error {
	status, err := stream.Status(ctx)
	if err != nil {
		return err
	}
	if !status.RemovesOnlyOldest() {
		return nil
	}

	var firstSeq, lastSeq uint64
	if err := c.conn.QueryRow(ctx, c.sql(candidateSequencesSQL), c.outbox.Source).Scan(&firstSeq, &lastSeq); err != nil {
		return fmt.Errorf("read receipts: %w", err)
	}

	if err := c.readMessages(ctx, stream, firstSeq, lastSeq, nil); err != nil {
		return err
	}

	_, err = c.ruleOut(ctx, ruleOutInStreamSQL)

	return err
}
