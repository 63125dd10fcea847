package deadletter

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
)

// Values of the column resolution.
const (
	resolutionDiscarded = "discarded"
	resolutionRetried   = "retried"
)

// Discard resolves open dead letters without publishing their events, and returns their number.
// IDs are as in [Get]; none means all. If an ID matches no open dead letter, nothing is changed.
func Discard(ctx context.Context, conn *pgx.Conn, outbox config.Outbox, ids []string) (int64, error) {
	var numbers []int64

	err := pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) (err error) {
		numbers, err = resolve(ctx, tx, outbox, resolutionDiscarded, ids)
		return err
	})

	return int64(len(numbers)), err
}

const (
	resolveAllSQL = `
		UPDATE {dead_letters}
		SET resolved_at = now(), resolution = $2::text
		WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text
		RETURNING id`

	// resolveByIDSQL prefers the number of a dead letter, because event IDs may be numbers too.
	resolveByIDSQL = `
		UPDATE {dead_letters}
		SET resolved_at = now(), resolution = $2::text
		WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text
		  AND id IN (
			SELECT (SELECT id
			        FROM {dead_letters}
			        WHERE resolved_at IS NULL AND split_part(source, '/', 2) = $1::text
			          AND requested IN (id::text, event_id)
			        ORDER BY id::text = requested DESC, id DESC
			        LIMIT 1)
			FROM unnest($3::text[]) requested)
		RETURNING id`
)

// resolve resolves open dead letters and returns their numbers. It fails unless each ID matches one.
func resolve(ctx context.Context, tx pgx.Tx, outbox config.Outbox, resolution string, ids []string) ([]int64, error) {
	statement := resolveAllSQL
	args := []any{outbox.Source, resolution}

	if len(ids) > 0 {
		statement = resolveByIDSQL
		args = append(args, ids)
	}

	rows, err := tx.Query(ctx, withTable(statement, outbox), args...)
	if err != nil {
		return nil, fmt.Errorf("resolve dead letters: %w", err)
	}

	numbers, err := pgx.CollectRows(rows, pgx.RowTo[int64])
	if err != nil {
		return nil, fmt.Errorf("resolve dead letters: %w", err)
	}

	if unmatched := len(ids) - len(numbers); unmatched > 0 {
		message := fmt.Sprintf("%d of the %d dead letters are not open; nothing was changed", unmatched, len(ids))

		return nil, fault.NewOperator(fault.CodeDeadLetterMissing, message, hintList, nil)
	}

	return numbers, nil
}
