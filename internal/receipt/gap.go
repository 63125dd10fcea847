package receipt

import (
	"context"
	"errors"
	"fmt"

	"github.com/dustin/go-humanize/english"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// GapError describes rows that have no receipt and that the slot will not deliver.
func GapError(outbox config.Outbox, rows int64) error {
	skipped := english.Plural(int(rows), "row", "")
	message := fmt.Sprintf("there is a gap: the slot has skipped %s for which there is no receipt", skipped)

	return fault.NewOperator(fault.CodeGap, message, outbox.Command("recover"), nil)
}

const (
	gapPageSQL = `
		SELECT id, event_ids
		FROM {schema}.outbox_gap
		WHERE source = $1 AND id > $2
		ORDER BY id
		LIMIT 1`

	clearGapSQL  = `DELETE FROM {schema}.outbox_gap WHERE source = $1`
	extendGapSQL = `INSERT INTO {schema}.outbox_gap (source, event_ids) VALUES ($1, $2)`
)

// Gap yields the events of the gap that has been reported and waits for an operator.
func (l Ledger) Gap(ctx context.Context) IDs {
	return func(yield func([]string, error) bool) {
		for lastID := int64(0); ; {
			var ids []string

			err := l.DB.QueryRow(ctx, l.sql(gapPageSQL), binaryMode, l.Source, lastID).Scan(&lastID, &ids)
			if errors.Is(err, pgx.ErrNoRows) {
				return
			}
			if err != nil {
				yield(nil, fmt.Errorf("read the gap: %w", err))
				return
			}

			if !yield(ids, nil) {
				return
			}
		}
	}
}

// SetGap replaces the reported gap, and returns its new size. DB should be a transaction.
func (l Ledger) SetGap(ctx context.Context, ids IDs) (int64, error) {
	if err := l.exec(ctx, "clear the gap", clearGapSQL, l.Source); err != nil {
		return 0, err
	}

	return writeChunks(ids, func(chunk []string) error {
		return l.exec(ctx, "record the gap", extendGapSQL, l.Source, chunk)
	})
}
