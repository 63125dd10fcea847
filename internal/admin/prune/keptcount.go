package prune

import (
	"context"
	"fmt"
)

// This file only computes [Result.Kept]. Which rows are kept is decided in rows.go.

// countKeptSQL adds the events $1 to the kept ones, removes the events $2, and returns by how much
// their number has changed.
const countKeptSQL = `
	WITH added AS (
		INSERT INTO pg_temp.outbox_kept SELECT unnest($1::text[]) ON CONFLICT DO NOTHING RETURNING true
	), removed AS (
		DELETE FROM pg_temp.outbox_kept WHERE event_id = ANY ($2::text[]) RETURNING true
	)
	SELECT (SELECT count(*) FROM added) - (SELECT count(*) FROM removed)`

// countKept counts a row once, however many receipts name it, and not at all if a later one has repaired it.
func (p *pruner) countKept(ctx context.Context, rows []*row) error {
	kept := eventIDsOf(filter(rows, func(r *row) bool { return r.action == keep }))
	if len(kept) == 0 && p.result.Kept == 0 {
		return nil
	}

	others := eventIDsOf(filter(rows, func(r *row) bool { return r.action != keep }))

	var difference int64
	if err := p.conn.QueryRow(ctx, countKeptSQL, binaryMode, kept, others).Scan(&difference); err != nil {
		return fmt.Errorf("count kept rows: %w", err)
	}

	p.result.Kept += difference

	return nil
}

// heldRows counts the rows of the partitions that stay because of a kept row.
func (p *pruner) heldRows() (rows int64) {
	for _, part := range p.partitions {
		if part.hasKeptRow && part.state != dropped {
			rows += part.listed
		}
	}

	return rows
}
