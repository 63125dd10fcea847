package prune

import (
	"context"
	"fmt"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/preflight"
)

// batchSize is the maximum number of rows that one transaction deletes.
const batchSize = 10_000

func (p *pruner) deleteRows(ctx context.Context) error {
	p.progress.Begin("deleting rows", p.safeRows)

	if p.safeRows == 0 && len(p.endedPartitions) == 0 {
		return nil
	}

	if err := p.createPrunable(ctx); err != nil {
		return err
	}
	if err := p.prepareArchive(ctx); err != nil {
		return err
	}

	for _, partition := range p.endedPartitions {
		if err := p.dropPartition(ctx, partition); err != nil {
			return fmt.Errorf("drop partition %s: %w", partition, err)
		}
	}

	for first := int64(1); first <= p.safeRows; first += batchSize {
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

// These statements find rows by the ID that was proven, which unlike a row's location survives a rewrite of
// the table.
const (
	deleteBatchSQL = `
		DELETE FROM {outbox} o
		WHERE o.{id_column} = ANY (ARRAY(SELECT event_id::{id_type} FROM pg_temp.outbox_prunable WHERE n >= $1 AND n < $2))
		  AND o.{occurred_at} < $3`

	archiveBatchSQL = `
		WITH deleted AS (` + deleteBatchSQL + `
			RETURNING *
		)
		INSERT INTO {archive} ({columns}) OVERRIDING SYSTEM VALUE
		SELECT {columns} FROM deleted`
)

func (p *pruner) deleteBatch(ctx context.Context, first int64) error {
	statement := p.table.SQL(deleteBatchSQL, "{occurred_at}", p.occurredAt.Identifier)
	if p.Archive != nil {
		statement = p.archiveSQL(archiveBatchSQL, "{occurred_at}", p.occurredAt.Identifier)
	}

	result, err := p.conn.Exec(ctx, statement, first, first+batchSize, p.cutoff)
	if err != nil {
		return err
	}
	p.countDeleted(result.RowsAffected())

	return nil
}

const (
	// Dropping a partition locks its parent, and producers wait behind a lock request.
	lockPartitionSQL = `
		SET LOCAL lock_timeout = '50ms';
		LOCK TABLE {partition} IN SHARE MODE`

	countPartitionSQL = `
		SELECT count(*), count(p.n)
		FROM {partition} o
		LEFT JOIN pg_temp.outbox_prunable p ON p.event_id = {event_id}`

	archivePartitionSQL = `
		INSERT INTO {archive} ({columns}) OVERRIDING SYSTEM VALUE
		SELECT {columns} FROM {partition}`

	dropPartitionSQL = `DROP TABLE {partition}`
)

// dropPartition drops a partition if all of its rows may be deleted.
func (p *pruner) dropPartition(ctx context.Context, partition string) error {
	return pgx.BeginFunc(ctx, p.conn, func(tx pgx.Tx) error {
		if err := execPatiently(ctx, tx, p.table.SQL(lockPartitionSQL, "{partition}", partition)); err != nil {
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

		if err := execPatiently(ctx, tx, p.table.SQL(dropPartitionSQL, "{partition}", partition)); err != nil {
			return err
		}
		p.countDeleted(rows)

		return nil
	})
}

// execPatiently repeats a statement for some seconds while it runs into lock_timeout.
func execPatiently(ctx context.Context, tx pgx.Tx, statement string) error {
	const (
		pause   = 200 * time.Millisecond
		timeout = 5 * time.Second
	)

	attempt := func() (struct{}, error) {
		err := pgx.BeginFunc(ctx, tx, func(savepoint pgx.Tx) error {
			_, err := savepoint.Exec(ctx, statement)

			return err
		})
		if err != nil && pg.SQLState(err) != pgerrcode.LockNotAvailable {
			err = backoff.Permanent(err)
		}

		return struct{}{}, err
	}

	_, err := backoff.Retry(ctx, attempt, backoff.WithBackOff(backoff.NewConstantBackOff(pause)), backoff.WithMaxElapsedTime(timeout))

	return err
}

func (p *pruner) countDeleted(rows int64) {
	p.result.Deleted += rows
	if p.Archive != nil {
		p.result.Archived += rows
	}

	p.progress.SetDone(p.result.Deleted)
}

// explainDeleteError classifies the refusal of a DELETE that a publication would have to replicate.
func (p *pruner) explainDeleteError(err error) error {
	if pg.SQLState(err) != pgerrcode.ObjectNotInPrerequisiteState {
		return err
	}

	return fault.NewOperator(fault.CodeTableIdentity, "", preflight.ReplicaIdentityFix(p.outbox.Table), err)
}
