package prune

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"
)

// A lookup by event ID would probe every partition of a table that is partitioned by time. A run therefore first
// lists the due rows of the few partitions that it can prune in pg_temp.outbox_listed, and looks there instead.

// part is a partition, or the whole of a table that has no time partitions.
type part struct {
	oid  uint32
	name string

	// bounds is an SQL condition that restricts a statement on the outbox table to this part.
	bounds string

	state partState

	// listed is the number of rows that were listed, and proven that of those that may be deleted.
	listed, proven int64

	// hasKeptRow reports that a partition that is not dropped is worth a warning.
	hasKeptRow bool

	// receipts name the proven rows of a partition that has yet to be dropped.
	receipts receiptSet
}

type partState uint8

const (
	// rowByRow is a part whose proven rows are deleted at once, such as the default partition.
	rowByRow partState = iota

	// ended is a time partition that is dropped as soon as all of its rows are proven.
	ended

	// pinned is a time partition that stays whole, because one of its rows does.
	pinned

	dropped
)

func (p *part) isPruning() bool {
	return p.state == rowByRow || p.state == ended
}

func (p *part) isDroppable() bool {
	return p.state == ended && p.proven == p.listed
}

func (p *pruner) hasTimePartitions() bool {
	return p.partitions != nil
}

func (p *pruner) partOf(oid uint32) *part {
	if !p.hasTimePartitions() {
		return p.wholeTable
	}

	return p.partitions[oid]
}

// isFinished reports that no receipt could lead to another deletion.
func (p *pruner) isFinished() bool {
	for _, part := range p.partitions {
		if part.isPruning() && part.proven < part.listed {
			return false
		}
	}

	return p.hasTimePartitions()
}

// partitionsSQL returns the partitions of table $1, and whether their range of column $2 has ended before $3.
// That is NULL for one that has no such end. The table may itself be a partition, which must not be dropped.
const partitionsSQL = `
	SELECT c.oid, relid::text, coalesce(pg_get_partition_constraintdef(relid), 'true'),
	       pg_relation_size(relid) / current_setting('block_size')::bigint,
	       CASE WHEN pg_get_partkeydef(parentrelid) = format('RANGE (%I)', $2::text)
	            THEN nullif(substring(pg_get_expr(relpartbound, relid) FROM ' TO \(''?([^'']*)''?\)$'), 'MAXVALUE')::{type}
	                 <= $3::text::{type}
	       END
	FROM pg_partition_tree($1::text::regclass)
	JOIN pg_class c ON c.oid = relid
	WHERE isleaf AND level > 0
	ORDER BY c.oid`

type partitionInfo struct {
	OID      uint32
	Name     string
	Bounds   string
	Blocks   int64
	HasEnded *bool
}

const createListSQL = `
	CREATE TABLE pg_temp.outbox_listed (event_id text COLLATE "C", partition oid, has_time boolean, is_deleted boolean);
	CREATE INDEX ON pg_temp.outbox_listed (event_id)`

// listPartitions lists the due rows of a table that has time partitions, except in those whose range has not ended.
func (p *pruner) listPartitions(ctx context.Context) error {
	if p.age.cutoff == "" {
		return nil
	}

	query := p.table.SQL(partitionsSQL, "{type}", p.age.column.BaseType)
	rows, _ := p.conn.Query(ctx, query, p.outbox.Table.Sanitize(), p.age.column.Name, p.age.cutoff) // CollectRows returns the error.

	partitions, err := pgx.CollectRows(rows, pgx.RowToStructByPos[partitionInfo])
	if err != nil {
		return fmt.Errorf("list partitions: %w", err)
	}

	if !slices.ContainsFunc(partitions, func(info partitionInfo) bool { return info.HasEnded != nil }) {
		return nil
	}

	if _, err := p.conn.Exec(ctx, createListSQL); err != nil {
		return fmt.Errorf("create temporary table: %w", err)
	}

	p.progress.Begin("reading partitions", 0)
	p.partitions = map[uint32]*part{}

	for _, info := range partitions {
		if info.HasEnded != nil && !*info.HasEnded {
			continue
		}

		if p.partitions[info.OID], err = p.listRows(ctx, info); err != nil {
			return fmt.Errorf("read partition %s: %w", info.Name, err)
		}
	}

	if p.isFinished() {
		return nil
	}

	// It would be in vain to prove these partitions.
	return p.pinNeeded(ctx)
}

const (
	// Without statistics, the planner would read the whole partition through its index for each range of blocks.
	scanBlocksSQL = `SET LOCAL enable_indexscan = off`

	// listRowsSQL counts the listed rows, and those that the outbox does not publish. It reads through the
	// outbox table, because privileges on that do not extend to its partitions.
	listRowsSQL = `
		WITH due AS (
			SELECT {event_id} AS event_id, {has_time} AS has_time, {row_filter} IS TRUE AS is_published
			FROM {outbox} o
			WHERE {bounds} AND o.tableoid = $1 AND o.ctid >= $2::text::tid AND o.ctid < $3::text::tid AND {is_due}
		), listed AS (
			INSERT INTO pg_temp.outbox_listed SELECT event_id, $1, has_time, false FROM due WHERE is_published
		)
		SELECT count(*) FILTER (WHERE is_published), count(*) FILTER (WHERE NOT is_published) FROM due`

	// blocksPerStatement keeps each statement short, so that DDL on the table does not hold up producers.
	blocksPerStatement = 500
)

func (p *pruner) listRows(ctx context.Context, info partitionInfo) (*part, error) {
	part := &part{oid: info.OID, name: info.Name, bounds: "(" + info.Bounds + ")", receipts: receiptSet{}}
	if info.HasEnded != nil {
		part.state = ended
	}

	statement := p.table.SQL(listRowsSQL, "{bounds}", part.bounds, "{has_time}", p.age.hasTime, "{is_due}", p.age.isDue)
	startOf := func(block int64) string { return fmt.Sprintf("(%d,0)", block) }

	for block := int64(0); block < info.Blocks; block += blocksPerStatement {
		var listed, foreign int64

		err := pgx.BeginFunc(ctx, p.conn, func(tx pgx.Tx) error {
			if _, err := tx.Exec(ctx, scanBlocksSQL); err != nil {
				return err
			}

			return tx.QueryRow(ctx, statement, info.OID, startOf(block), startOf(block+blocksPerStatement)).Scan(&listed, &foreign)
		})
		if err != nil {
			return nil, err
		}

		part.listed += listed

		// Each shard deletes its own rows, and the last one drops the partition.
		if foreign > 0 {
			part.state = rowByRow
		}
	}

	return part, nil
}

const neededPartitionsSQL = `
	SELECT DISTINCT partition
	FROM {needed} n,
	     LATERAL (SELECT partition FROM pg_temp.outbox_listed l WHERE l.event_id = n.event_id OFFSET 0) l`

// pinNeeded pins the partitions that have a needed row, such as that of a dead letter.
func (p *pruner) pinNeeded(ctx context.Context) error {
	if err := p.copyNeeded(ctx); err != nil {
		return err
	}

	rows, _ := p.conn.Query(ctx, p.tables.Replace(neededPartitionsSQL)) // CollectRows returns the error.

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

// tally notes the fate of some rows of an ended partition. isFinal means that no later page can improve it.
func (p *part) tally(rows []*row, isFinal bool) {
	for _, r := range rows {
		if r.fate == remove {
			p.proven++
			p.receipts.add(r.receipts)

			continue
		}

		p.hasKeptRow = p.hasKeptRow || r.fate == keep

		// A proven row is held by something else than its receipts, and is not evaluated again.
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

		// Since its first rows were proven, a replay may have asked for one.
		if err := p.pinNeeded(ctx); err != nil {
			return err
		}
		if !part.isDroppable() {
			continue
		}

		if err := p.dropPartition(ctx, part); err != nil {
			return err
		}
	}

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

const noteDeletedSQL = `UPDATE pg_temp.outbox_listed SET is_deleted = true WHERE event_id = ANY ($1::text[]) AND partition = $2`

func (p *pruner) noteDeleted(ctx context.Context, part *part, eventIDs []string) error {
	if !p.hasTimePartitions() {
		return nil
	}

	if _, err := p.conn.Exec(ctx, noteDeletedSQL, binaryMode, eventIDs, part.oid); err != nil {
		return fmt.Errorf("list deleted rows: %w", err)
	}

	return nil
}

// notDeletedSQL returns the events that this run has neither deleted nor dropped with one of the partitions $2.
const notDeletedSQL = `
	SELECT array_agg(wanted.id)
	FROM unnest($1::text[]) wanted (id)
	WHERE (SELECT bool_and(is_deleted OR partition = ANY ($2::oid[]))
	       FROM pg_temp.outbox_listed l
	       WHERE l.event_id = wanted.id) IS NOT TRUE`

// findRemaining is the [ledger.RowFinder] of the table. It does not search the partitions for rows that are
// known to be gone.
func (p *pruner) findRemaining(ctx context.Context, eventIDs []string) (map[string]bool, error) {
	if p.hasTimePartitions() {
		var oids []uint32

		for oid, part := range p.partitions {
			if part.state == dropped {
				oids = append(oids, oid)
			}
		}

		if err := p.conn.QueryRow(ctx, notDeletedSQL, binaryMode, eventIDs, oids).Scan(&eventIDs); err != nil {
			return nil, fmt.Errorf("look up deleted rows: %w", err)
		}
	}

	return p.table.Existing(ctx, p.conn, eventIDs)
}
