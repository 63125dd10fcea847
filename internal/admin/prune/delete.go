package prune

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// These statements find rows by the ID that was proven, which unlike a row's location survives a rewrite of
// the table.
const (
	deleteSQL = `
		DELETE FROM {outbox} o
		WHERE o.{id_column} = ANY (ARRAY(SELECT unnest($1::text[])::{id_type})) AND {bounds} AND {is_due}`

	deleteRowsSQL = deleteSQL + `
		RETURNING {event_id}`

	archiveRowsSQL = `
		WITH deleted AS (` + deleteSQL + `
			RETURNING *
		), archived AS (
			INSERT INTO {archive} ({columns}) OVERRIDING SYSTEM VALUE
			SELECT {columns} FROM deleted
		)
		SELECT {event_id} FROM deleted o`
)

// deleteRows deletes proven rows of one part, and marks their receipts in the same transaction.
func (p *pruner) deleteRows(ctx context.Context, part *part, rows []*row) error {
	if p.DryRun {
		p.countDeleted(int64(len(rows)))
		return nil
	}

	if err := p.prepareArchive(ctx); err != nil {
		return err
	}

	pairs := []string{"{bounds}", part.bounds, "{is_due}", p.age.isDue}

	statement := p.table.SQL(deleteRowsSQL, pairs...)
	if p.Archive != nil {
		statement = p.archiveSQL(archiveRowsSQL, pairs...)
	}

	var deleted []string

	err := pgx.BeginFunc(ctx, p.conn, func(tx pgx.Tx) (err error) {
		result, _ := tx.Query(ctx, statement, eventIDsOf(rows)) // CollectRows returns the error.
		if deleted, err = pgx.CollectRows(result, pgx.RowTo[string]); err != nil {
			return err
		}

		isDeleted := setOf(deleted)
		receipts := receiptSet{}

		for _, r := range rows {
			if isDeleted[r.eventID] {
				receipts.add(r.receipts)
			}
		}

		return p.markPruned(ctx, tx, receipts)
	})
	if err != nil {
		return p.explainDeleteError(fmt.Errorf("delete rows of %s: %w", p.outbox.Table, err))
	}

	p.countDeleted(int64(len(deleted)))

	return p.noteDeleted(ctx, part, deleted)
}

// receiptRef identifies a receipt of any outbox.
type receiptRef struct {
	route *route
	id    int64
}

// receiptSet has the IDs of some receipts of each outbox.
type receiptSet map[*route]map[int64]bool

func (s receiptSet) add(receipts []receiptRef) {
	for _, r := range receipts {
		if s[r.route] == nil {
			s[r.route] = map[int64]bool{}
		}

		s[r.route][r.id] = true
	}
}

// markPruned must commit together with the deletion, or the ledgers would blame it on the application.
func (p *pruner) markPruned(ctx context.Context, tx pgx.Tx, receipts receiptSet) error {
	for r, set := range receipts {
		ids := slices.Sorted(maps.Keys(set))
		r.lastPrunedID = max(r.lastPrunedID, ids[len(ids)-1])

		if err := ledger.New(tx, r.outbox).Pruning.MarkPruned(ctx, ids); err != nil {
			return err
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
	if p.Archive == nil || p.archiveColumns != "" {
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

const (
	// Dropping a partition locks its parent, and producers wait behind a lock request.
	lockPartitionSQL = `
		SET LOCAL lock_timeout = '50ms';
		LOCK TABLE {partition} IN SHARE MODE`

	// isUnchangedSQL reports whether partition $1 has exactly the $2 rows that were listed.
	isUnchangedSQL = `
		SELECT count(*) = $2 AND count(listed.partition) = $2
		FROM {partition} o
		LEFT JOIN LATERAL (
			SELECT partition FROM pg_temp.outbox_listed l WHERE l.event_id = {event_id} COLLATE "C" AND l.partition = $1 LIMIT 1
		) listed ON true`

	archivePartitionSQL = `
		INSERT INTO {archive} ({columns}) OVERRIDING SYSTEM VALUE
		SELECT {columns} FROM {partition}`

	dropPartitionSQL = `DROP TABLE {partition}`
)

// dropPartition drops a partition whose listed rows are all proven. If it has received another row since, it
// stays until the next run.
func (p *pruner) dropPartition(ctx context.Context, part *part) error {
	if p.DryRun {
		p.countDeleted(part.listed)
		part.state = dropped

		return nil
	}

	if err := p.prepareArchive(ctx); err != nil {
		return err
	}

	var isUnchanged bool

	err := pgx.BeginFunc(ctx, p.conn, func(tx pgx.Tx) error {
		if err := execPatiently(ctx, tx, p.table.SQL(lockPartitionSQL, "{partition}", part.name)); err != nil {
			return err
		}

		err := tx.QueryRow(ctx, p.table.SQL(isUnchangedSQL, "{partition}", part.name), part.oid, part.listed).Scan(&isUnchanged)
		if err != nil || !isUnchanged {
			return err
		}

		if p.Archive != nil {
			if _, err := tx.Exec(ctx, p.archiveSQL(archivePartitionSQL, "{partition}", part.name)); err != nil {
				return err
			}
		}

		if err := p.markPruned(ctx, tx, part.receipts); err != nil {
			return err
		}

		return execPatiently(ctx, tx, p.table.SQL(dropPartitionSQL, "{partition}", part.name))
	})
	if err != nil {
		return fmt.Errorf("drop partition %s: %w", part.name, err)
	}

	part.receipts = nil
	part.state = pinned

	if isUnchanged {
		p.countDeleted(part.listed)
		part.state = dropped
	}

	return nil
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
	if p.Archive != nil && !p.DryRun {
		p.result.Archived += rows
	}

	p.progress.SetDone(p.result.Deleted)
}

// explainDeleteError classifies the refusal of a DELETE that a publication would have to replicate.
func (p *pruner) explainDeleteError(err error) error {
	if pg.SQLState(err) != pgerrcode.ObjectNotInPrerequisiteState {
		return err
	}

	return fault.NewOperator(fault.CodeTableIdentity, "", rules.ReplicaIdentityFix(p.outbox.Table), err)
}
