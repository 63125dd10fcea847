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
)

// A time partition whose range has ended is not pruned row by row. Its proven rows are counted, and
// it is dropped once that is all of them. One row that has to stay pins the whole partition.

// tally notes the action of some rows of an ended partition, and pins it if one of them is sure to stay. isFinal
// means that no later receipt can change an action, as that of a repair would.
func (p *part) tally(rows []*row, isFinal bool) {
	for _, r := range rows {
		if r.action == remove {
			p.proven++
			p.receipts.add(r.receipts)

			continue
		}

		p.hasKeptRow = p.hasKeptRow || r.action == keep

		// A row whose delivery is proven can still be needed by a replay, or shared with another outbox. Later
		// pages leave out proven rows, so that is final too.
		if isFinal || r.isProven() {
			p.state = pinned
		}
	}
}

// dropProven drops the partitions whose rows are all proven.
func (p *pruner) dropProven(ctx context.Context) error {
	for _, part := range p.partitions {
		if !part.isDroppable() {
			continue
		}

		if err := p.dropPartition(ctx, part); err != nil {
			return err
		}
	}

	return nil
}

const neededPartitionsSQL = `
	SELECT DISTINCT partition
	FROM pg_temp.outbox_needed n,
	     LATERAL (SELECT partition FROM pg_temp.outbox_listed l WHERE l.event_id = n.event_id OFFSET 0) l`

// pinNeeded pins the partitions that have a needed row, such as that of a dead letter.
func (p *pruner) pinNeeded(ctx context.Context) error {
	if err := p.evidence.copyNeeded(ctx); err != nil {
		return err
	}

	rows, _ := p.conn.Query(ctx, neededPartitionsSQL) // CollectRows returns the error.

	oids, err := pgx.CollectRows(rows, pgx.RowTo[uint32])
	if err != nil {
		return fmt.Errorf("look up needed events: %w", err)
	}

	for _, oid := range oids {
		if part := p.partitions[oid]; part.state == ended {
			part.state = pinned
			part.hasKeptRow = true
		}
	}

	return nil
}

const (
	// lockPartitionSQL keeps new rows out. Its timeout also covers the DROP, which locks the parent:
	// while that waits for its lock, every producer waits behind it.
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

	// hasNeededRowSQL starts from the rows, because a needed event ID may not be valid for the column's type.
	hasNeededRowSQL = `
		SELECT EXISTS (
			SELECT FROM {partition} o,
			     LATERAL (SELECT FROM pg_temp.outbox_needed n WHERE n.event_id = {event_id} COLLATE "C" LIMIT 1) needed)`

	archivePartitionSQL = `
		INSERT INTO {archive} ({columns}) OVERRIDING SYSTEM VALUE
		SELECT {columns} FROM {partition}`

	dropPartitionSQL = `DROP TABLE {partition}`
)

// dropPartition drops a partition whose listed rows are all proven. If it has received another row since, or
// one of its rows has become needed, it stays until the next run.
func (p *pruner) dropPartition(ctx context.Context, part *part) error {
	if p.DryRun {
		p.countDeleted(part.listed)
		part.state = dropped

		return nil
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

		part.hasKeptRow, err = p.hasNeededRow(ctx, part)
		if err != nil || part.hasKeptRow {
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
		err = fmt.Errorf("drop partition %s: %w", part.name, err)
		if pg.SQLState(err) == pgerrcode.InsufficientPrivilege {
			return fault.NewOperator(fault.CodeTablePrivileges, "", "run prune as the owner of the partitions, and start without --retention", err)
		}

		return err
	}

	part.receipts = nil
	part.state = pinned

	if isUnchanged && !part.hasKeptRow {
		p.countDeleted(part.listed)
		part.state = dropped
	}

	return nil
}

// hasNeededRow reports whether the outbox needs a row of a partition now. Proving all of them can take
// minutes, during which a replay may have asked for one of the first.
func (p *pruner) hasNeededRow(ctx context.Context, part *part) (bool, error) {
	if err := p.evidence.copyNeeded(ctx); err != nil || p.evidence.neededEvents == 0 {
		return false, err
	}

	var found bool
	if err := p.conn.QueryRow(ctx, p.table.SQL(hasNeededRowSQL, "{partition}", part.name)).Scan(&found); err != nil {
		return false, fmt.Errorf("look up needed events: %w", err)
	}

	return found, nil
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
