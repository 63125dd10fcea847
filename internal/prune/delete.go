package prune

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"
)

// batchSize is the maximum number of rows that one transaction deletes.
const batchSize = 10_000

const indexPrunableSQL = `
	CREATE INDEX ON pg_temp.outbox_prunable (n);
	ANALYZE pg_temp.outbox_prunable`

func (p *pruner) deleteRows(ctx context.Context) error {
	p.progress.Begin("deleting rows", p.oldRows-p.result.Kept)

	if _, err := p.conn.Exec(ctx, indexPrunableSQL); err != nil {
		return fmt.Errorf("index rows: %w", err)
	}
	if err := p.prepareArchive(ctx); err != nil {
		return err
	}

	for _, partition := range p.endedPartitions {
		if err := p.dropPartition(ctx, partition); err != nil {
			return fmt.Errorf("drop partition %s: %w", partition, err)
		}
	}

	for first := int64(1); first <= p.oldRows; first += batchSize {
		if err := p.deleteBatch(ctx, first); err != nil {
			return fmt.Errorf("delete rows of %s: %w", p.outbox.Table, err)
		}
	}

	return nil
}

const (
	createArchiveSQL = `CREATE TABLE IF NOT EXISTS {archive} (LIKE {outbox})`

	// archiveColumnsSQL lists the outbox's columns, except those that the archive generates.
	archiveColumnsSQL = `
		SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum)
		FROM pg_attribute
		WHERE attrelid = $1::text::regclass AND attnum > 0 AND NOT attisdropped
		  AND attname NOT IN (SELECT attname FROM pg_attribute WHERE attrelid = $2::text::regclass AND attgenerated <> '')`
)

func (p *pruner) prepareArchive(ctx context.Context) error {
	if p.Archive == nil {
		return nil
	}

	if _, err := p.conn.Exec(ctx, p.archiveSQL(createArchiveSQL)); err != nil {
		return fmt.Errorf("create archive: %w", err)
	}

	err := p.conn.QueryRow(ctx, archiveColumnsSQL, p.outbox.Table.Sanitize(), p.Archive.Sanitize()).Scan(&p.archiveColumns)
	if err != nil {
		return fmt.Errorf("read columns of %s: %w", p.outbox.Table, err)
	}

	return nil
}

// archiveSQL is [outboxtable.Table.SQL] with the additional placeholders {archive} and {columns}.
// Statements name every column, because an existing archive may order them differently.
func (p *pruner) archiveSQL(statement string, pairs ...string) string {
	return p.table.SQL(statement, append(pairs, "{archive}", p.Archive.Sanitize(), "{columns}", p.archiveColumns)...)
}

// These statements find rows by ctid, and skip those that were updated after they were selected.
// IS TRUE keeps the planner from turning the hashed subquery into a join.
const (
	deleteBatchSQL = `
		DELETE FROM {outbox}
		WHERE ctid = ANY (ARRAY(SELECT location FROM pg_temp.outbox_prunable WHERE n >= $1 AND n < $2))
		  AND concat(tableoid, ctid, xmin) IN (
			SELECT concat(relation, location, version) FROM pg_temp.outbox_prunable WHERE n >= $1 AND n < $2) IS TRUE`

	archiveBatchSQL = `
		WITH deleted AS (
			DELETE FROM {outbox}
			WHERE ctid = ANY (ARRAY(SELECT location FROM pg_temp.outbox_prunable WHERE n >= $1 AND n < $2))
			  AND concat(tableoid, ctid, xmin) IN (
				SELECT concat(relation, location, version) FROM pg_temp.outbox_prunable WHERE n >= $1 AND n < $2) IS TRUE
			RETURNING *
		)
		INSERT INTO {archive} ({columns}) OVERRIDING SYSTEM VALUE
		SELECT {columns} FROM deleted`
)

func (p *pruner) deleteBatch(ctx context.Context, first int64) error {
	statement := p.table.SQL(deleteBatchSQL)
	if p.Archive != nil {
		statement = p.archiveSQL(archiveBatchSQL)
	}

	result, err := p.conn.Exec(ctx, statement, first, first+batchSize)
	if err != nil {
		return err
	}
	p.countDeleted(result.RowsAffected())

	return nil
}

const (
	lockPartitionSQL = `
		SET LOCAL lock_timeout = '1s';
		LOCK TABLE {partition} IN SHARE MODE`

	countPartitionSQL = `
		SELECT count(*), count(p.n)
		FROM {partition} o
		LEFT JOIN pg_temp.outbox_prunable p ON p.relation = o.tableoid AND p.location = o.ctid AND p.version = o.xmin`

	archivePartitionSQL = `
		INSERT INTO {archive} ({columns}) OVERRIDING SYSTEM VALUE
		SELECT {columns} FROM {partition}`

	dropPartitionSQL = `DROP TABLE {partition}`
)

// dropPartition drops a partition if all of its rows may be deleted.
func (p *pruner) dropPartition(ctx context.Context, partition string) error {
	return pgx.BeginFunc(ctx, p.conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, p.table.SQL(lockPartitionSQL, "{partition}", partition)); err != nil {
			return err
		}

		var rows, prunable int64
		err := tx.QueryRow(ctx, p.table.SQL(countPartitionSQL, "{partition}", partition)).Scan(&rows, &prunable)
		if err != nil {
			return err
		}
		if prunable < rows {
			return nil // The partition still has rows to keep.
		}

		if p.Archive != nil {
			if _, err := tx.Exec(ctx, p.archiveSQL(archivePartitionSQL, "{partition}", partition)); err != nil {
				return err
			}
		}

		if _, err := tx.Exec(ctx, p.table.SQL(dropPartitionSQL, "{partition}", partition)); err != nil {
			return err
		}
		p.countDeleted(rows)

		return nil
	})
}

func (p *pruner) countDeleted(rows int64) {
	p.result.Deleted += rows
	if p.Archive != nil {
		p.result.Archived += rows
	}

	p.progress.SetDone(p.result.Deleted)
}
