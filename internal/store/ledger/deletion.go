package ledger

import (
	"context"
	"slices"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

// Deletions keeps track of whether anything other than prune deletes rows.
//
// If the slot misses a row, and the application deletes it, nothing shows that the event has existed. The only
// warning is that the application deletes delivered rows too. That evidence expires with their receipts, so it is
// stored as a fact of the source as soon as it is seen.
type Deletions struct{ store }

// deletionWindow is how long after its delivery a row is expected to exist, unless prune deletes it.
const deletionWindow = time.Hour

// sampledReceiptsSQL returns the oldest and the newest of the receipts after ID $2, with at least 2,500 events
// at each end. A job that deletes by age begins with the former, and a producer that deletes at once leaves none
// of the latter.
const sampledReceiptsSQL = `
	WITH recent AS (
		SELECT id,
		       sum(events) OVER (ORDER BY id) - events AS older_events,
		       sum(events) OVER (ORDER BY id DESC) - events AS newer_events
		FROM {schema}.outbox_receipt
		WHERE source = $1 AND id > $2 AND state = 'stored' AND events > 0 AND NOT pruned
	)
	SELECT id, event_ids, positions,
	       coalesce((SELECT deletions_lsn FROM {schema}.outbox_source WHERE source = $1), '0/0')::text
	FROM {schema}.outbox_receipt
	WHERE source = $1 AND id > $2
	  AND id = ANY (ARRAY(SELECT id FROM recent WHERE least(older_events, newer_events) < 2500))`

// DeliveredRow is a row that a receipt names.
type DeliveredRow struct {
	EventID   string
	receiptID int64
}

// RecentlyDelivered returns a sample of the rows that were delivered within the last hour, and that no prune
// has touched. Up to 5,000 rows are returned in full. A row may not be visible yet.
func (d Deletions) RecentlyDelivered(ctx context.Context) ([]DeliveredRow, error) {
	type sampled struct {
		ID        int64
		EventIDs  []string
		Positions []byte
		AfterLSN  pglogrepl.LSN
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
		events, err := unpackEvents(r.EventIDs, r.Positions)
		if err != nil {
			return nil, err
		}

		for _, event := range events {
			// The absence of a row proves nothing up to the LSN of [Deletions.IgnoreUpTo]. Nor does
			// it for a copy: prune may delete a row on the strength of last month's receipt, just
			// after its replay.
			if event.Position.CommitLSN > r.AfterLSN && !wire.IsRequestedCopy(event.Republished) {
				rows = append(rows, DeliveredRow{EventID: event.ID, receiptID: r.ID})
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

// recordDeletionSQL reads the receipts again, because prune may have deleted the rows since they were sampled.
const recordDeletionSQL = `
	UPDATE {schema}.outbox_source
	SET others_delete_rows = true
	WHERE source = $1
	  AND EXISTS (SELECT FROM {schema}.outbox_receipt WHERE source = $1 AND id = ANY ($2::bigint[]) AND NOT pruned)`

// Record stores the fact that others delete rows, given some that are absent although their
// transactions have ended.
func (d Deletions) Record(ctx context.Context, absent []DeliveredRow) error {
	receiptIDs := make([]int64, len(absent))
	for i, row := range absent {
		receiptIDs[i] = row.receiptID
	}

	return d.exec(ctx, "record that rows are deleted", recordDeletionSQL, d.source, slices.Compact(receiptIDs))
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
		SET others_delete_rows = false, deletions_lsn = $2::text::pg_lsn
		WHERE source = $1`

	ignoreDeletionsSQL = `UPDATE {schema}.outbox_source SET deletions_lsn = $2::text::pg_lsn WHERE source = $1`
)

// Forget clears the fact that others delete rows, provided that the rows of the newest receipt still
// exist, as when the operator has stopped the job that deleted them. The deletions so far no longer
// count then, or the next audit would find them again. The rows of erased events need not exist.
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

	lsn := parsePosition(position).CommitLSN

	return d.exec(ctx, "record that rows are kept", forgetDeletionsSQL, d.source, lsn.String())
}

// IgnoreUpTo keeps the absence of the rows up to an LSN from counting as a deletion.
func (d Deletions) IgnoreUpTo(ctx context.Context, lsn pglogrepl.LSN) error {
	if err := d.ledger().Source.create(ctx); err != nil {
		return err
	}

	return d.exec(ctx, "save the state of source "+d.source, ignoreDeletionsSQL, d.source, lsn.String())
}
