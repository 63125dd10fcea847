package ledger

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/store/statedb"
	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// Deletions detects whether anything other than the prune command deletes outbox rows.
//
// If the replication slot misses a row and the application then deletes it, nothing shows that the
// event ever existed. The operator can only be warned that such a loss is possible. The sign is that
// delivered rows disappear too, which is detectable because receipts list their IDs.
//
// The caller takes a sample with [Deletions.RecentlyDelivered], looks the rows up with [Absent], and
// passes the result to [Deletions.Record]. That sets a flag which outlasts the receipts.
// [Deletions.DismissErased] withdraws the flag if the rows turn out to belong to erased events.
type Deletions struct{ store }

// deletionWindow is how long after its delivery a row is expected to exist, unless prune deletes it.
const deletionWindow = time.Hour

// sampledReceiptsSQL returns the oldest and the newest of the receipts after ID $2, with at least
// 2,500 events at each end. The oldest reveal a job that deletes rows by age, and the newest reveal a
// producer that deletes them at once.
const sampledReceiptsSQL = `
	WITH recent AS (
		SELECT id,
		       sum(events) OVER (ORDER BY id) - events AS older_events,
		       sum(events) OVER (ORDER BY id DESC) - events AS newer_events
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND id > $2 AND state = 'stored' AND events > 0 AND NOT pruned
	)
	SELECT id, ` + statedb.EventColumnsSQL + `, first_seq, last_seq, coalesce(last_message_at, stored_at),
	       coalesce((SELECT deletions_lsn FROM {schema}.outbox_source WHERE source = $1), '0/0')::text
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND id > $2
	  AND id = ANY (ARRAY(SELECT id FROM recent WHERE least(older_events, newer_events) < 2500))`

// DeliveredRow is a row that a receipt names.
type DeliveredRow struct {
	EventID   string
	receiptID int64
	message   deliveredMessage
}

// RecentlyDelivered returns a sample of the rows that were delivered within the last hour, and that no prune
// has touched. Up to 5,000 rows are returned in full. A row may not be visible yet. Rows whose deletion is on
// record are left out.
func (d Deletions) RecentlyDelivered(ctx context.Context) ([]DeliveredRow, error) {
	type sampled struct {
		ID int64
		statedb.EventColumns
		FirstSeq, LastSeq uint64
		MessageAt         time.Time
		AfterLSN          pglogrepl.LSN
	}

	known, err := d.readDeletedRows(ctx)
	if err != nil {
		return nil, err
	}

	afterID, err := d.ledger().Log.IDBefore(ctx, deletionWindow)
	if err != nil {
		return nil, err
	}

	receipts, err := collect[sampled](ctx, d.store, sampledReceiptsSQL, d.source, afterID)
	if err != nil {
		return nil, err
	}

	var rows []DeliveredRow

	for _, r := range receipts {
		events, err := r.Decode()
		if err != nil {
			return nil, err
		}

		for i, event := range events {
			if _, isKnown := known[event.ID]; isKnown {
				continue
			}

			// The absence of a row proves nothing up to the LSN of [Deletions.IgnoreUpTo]. Nor does
			// it for a copy: prune may delete a row on the strength of last month's receipt, just
			// after its replay.
			if event.Position.CommitLSN > r.AfterLSN && !wire.IsRequestedCopy(event.Republished) {
				message := deliveredMessage{FirstSeq: r.FirstSeq, LastSeq: r.LastSeq, StoredAt: r.MessageAt}
				rows = append(rows, DeliveredRow{EventID: event.ID, receiptID: r.ID, message: message.narrowedTo(i, len(events))})
			}
		}
	}

	return rows, nil
}

// Absent returns those of the rows that the table does not have.
func Absent(ctx context.Context, findRows RowFinder, rows []DeliveredRow) ([]DeliveredRow, error) {
	eventIDs := make([]string, len(rows))
	for i, row := range rows {
		eventIDs[i] = row.EventID
	}

	hasRow, err := findRows(ctx, eventIDs)
	if err != nil {
		return nil, err
	}

	return slices.DeleteFunc(slices.Clone(rows), func(row DeliveredRow) bool { return hasRow[row.EventID] }), nil
}

// unprunedSQL reads the receipts again, because prune may have deleted the rows since they were sampled.
const unprunedSQL = `SELECT ARRAY(SELECT id FROM {schema}.outbox_receipt WHERE source = $1 AND id = ANY ($2::bigint[]) AND NOT pruned)`

// Record sets [SourceState.OthersDeleteRows], unless prune may have deleted all the absent rows. The
// transactions that inserted the rows must have ended, or the rows might merely be invisible.
func (d Deletions) Record(ctx context.Context, absent []DeliveredRow) error {
	receiptIDs := make([]int64, len(absent))
	for i, row := range absent {
		receiptIDs[i] = row.receiptID
	}

	var unpruned []int64
	if err := d.db.QueryRow(ctx, unprunedSQL, statedb.BinaryMode, d.source, slices.Compact(receiptIDs)).Scan(&unpruned); err != nil {
		return fmt.Errorf("read receipts: %w", err)
	}

	if len(unpruned) == 0 {
		return nil
	}

	return d.updateDeletedRows(ctx, func(_ Ledger, rows deletedRows) (deletedRows, error) {
		if rows == nil {
			return nil, nil
		}

		for _, row := range absent {
			if _, isKnown := rows[row.EventID]; !isKnown && slices.Contains(unpruned, row.receiptID) {
				rows[row.EventID] = deletedRow{Message: row.message, FoundAt: time.Now()}
			}
		}

		if len(rows.unexplained()) > maxErasures {
			return nil, nil
		}

		return rows, nil
	})
}

const (
	newestDeliveredSQL = `
		SELECT event_ids, last_position
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND state = 'stored' AND events > 0
		ORDER BY id DESC
		LIMIT 1`

	forgetDeletionsSQL = `
		UPDATE {schema}.outbox_source
		SET others_delete_rows = false, deleted_rows = '{}', deletions_lsn = $2::text::pg_lsn
		WHERE source = $1`

	ignoreDeletionsSQL = `UPDATE {schema}.outbox_source SET deletions_lsn = $2::text::pg_lsn WHERE source = $1`
)

// Forget clears [SourceState.OthersDeleteRows] if the most recently delivered rows still exist, as
// they do once the operator has stopped the job that deleted rows. Earlier deletions are ignored from
// then on, or the next sample would set the flag again. erased lists event IDs whose rows need not
// exist.
func (d Deletions) Forget(ctx context.Context, findRows RowFinder, erased []string) error {
	var (
		eventIDs []string
		position []byte
	)

	if err := d.scanFirst(ctx, newestDeliveredSQL, []any{d.source}, &eventIDs, &position); err != nil {
		return err
	}

	hasRow, err := findRows(ctx, eventIDs)
	if err != nil {
		return err
	}

	for _, id := range erased {
		hasRow[id] = true
	}

	// Without such a receipt, nothing shows that rows are kept now.
	if len(eventIDs) == 0 || slices.ContainsFunc(eventIDs, func(id string) bool { return !hasRow[id] }) {
		return nil
	}

	lsn := statedb.DecodePosition(position).CommitLSN

	return d.db.Exec(ctx, "record that rows are kept", forgetDeletionsSQL, d.source, lsn.String())
}

// IgnoreUpTo keeps the absence of the rows up to an LSN from counting as a deletion.
func (d Deletions) IgnoreUpTo(ctx context.Context, lsn pglogrepl.LSN) error {
	if err := d.ledger().Source.create(ctx); err != nil {
		return err
	}

	return d.db.Exec(ctx, "save the state of source "+d.source, ignoreDeletionsSQL, d.source, lsn.String())
}

const markPrunedSQL = `
	UPDATE {schema}.outbox_receipt
	SET pruned = true
	WHERE source = $1 AND ` + amongIDsSQL + ` AND state <> 'queued' AND NOT pruned`

// MarkPruned records that rows of some receipts are deleted, so that their absence is not mistaken for a loss.
// The IDs must be ascending. DB should be the transaction that deletes the rows.
func (c Cleanup) MarkPruned(ctx context.Context, receiptIDs []int64) error {
	const receiptsPerStatement = 5000

	for ids := range slices.Chunk(receiptIDs, receiptsPerStatement) {
		if err := c.db.Exec(ctx, "mark receipts as pruned", markPrunedSQL, c.source, ids); err != nil {
			return err
		}
	}

	return nil
}
