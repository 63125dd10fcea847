package receipt

import (
	"context"
	"fmt"
)

// The backfill is recorded as receipt number 0, which names no events and is never deleted.
const (
	hasBackfillSQL = `SELECT EXISTS (SELECT FROM {schema}.outbox_receipt WHERE source = $1 AND number = 0)`

	recordBackfillSQL = `
		INSERT INTO {schema}.outbox_receipt (source, number, state)
		SELECT $1::text, 0, 'accepted'
		WHERE NOT EXISTS (SELECT FROM {schema}.outbox_receipt WHERE source = $1::text AND number = 0)
		ON CONFLICT DO NOTHING`
)

// HasBackfill reports whether [Ledger.RecordBackfill] has been called for the source.
func (l Ledger) HasBackfill(ctx context.Context) (bool, error) {
	var exists bool
	if err := l.DB.QueryRow(ctx, l.sql(hasBackfillSQL), l.Source).Scan(&exists); err != nil {
		return false, fmt.Errorf("read receipts: %w", err)
	}

	return exists, nil
}

// RecordBackfill records that the rows which predate setup are settled: from now on, a row without
// a receipt is to be published. A repeated call writes nothing.
func (l Ledger) RecordBackfill(ctx context.Context) error {
	if _, err := l.DB.Exec(ctx, l.sql(recordBackfillSQL), l.Source); err != nil {
		return fmt.Errorf("record backfill: %w", err)
	}

	return nil
}
