package prune

import (
	"context"
	"fmt"
	"slices"

	"github.com/jackc/pgx/v5"
)

// A lookup by event ID would probe every partition of a table that is partitioned by time. A run therefore first
// lists the due rows of the few partitions that it can prune in pg_temp.outbox_listed, and looks there instead.

// partitionsSQL returns a partitionInfo for each partition of table $1, given the time column $2 and
// the cutoff $3. The table may itself be a partition, which must not be dropped, so level 0 is left
// out.
//
// The catalog has the end of a range only as text. From FOR VALUES FROM ('2026-01-01') TO
// ('2026-02-01'), the pattern extracts 2026-02-01.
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
	OID    uint32
	Name   string
	Bounds string
	Blocks int64

	// HasEnded is whether the range has ended by the cutoff. It is nil without such an end: for the
	// default partition, for MAXVALUE, and for partitioning by anything but a range of the time.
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

	// One dead letter keeps its whole partition, so reading the messages of its other rows would be in vain.
	return p.pinNeeded(ctx)
}

const (
	// Without statistics, the planner would read the whole partition through its index for each range of blocks.
	scanBlocksSQL = `SET LOCAL enable_indexscan = off`

	// listRowsSQL lists the due rows of partition $1 that lie in the blocks from $2 up to $3. It
	// returns their number, and that of the due rows which the outbox does not publish. It reads
	// through the outbox table, because privileges on that do not extend to its partitions.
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
		var listed, unpublished int64

		err := pgx.BeginFunc(ctx, p.conn, func(tx pgx.Tx) error {
			if _, err := tx.Exec(ctx, scanBlocksSQL); err != nil {
				return err
			}

			return tx.QueryRow(ctx, statement, info.OID, startOf(block), startOf(block+blocksPerStatement)).Scan(&listed, &unpublished)
		})
		if err != nil {
			return nil, err
		}

		part.listed += listed

		// The partition also has rows of another shard, an outbox with another row filter. Each shard
		// deletes its own rows, and the last one drops the partition.
		if unpublished > 0 {
			part.state = rowByRow
		}
	}

	return part, nil
}

// part is a partition, or the whole of a table that has no time partitions.
type part struct {
	oid  uint32
	name string

	// bounds is an SQL condition that restricts a statement on the outbox table to this part.
	bounds string

	state partState

	// listed is the number of its due rows in pg_temp.outbox_listed (see partition_list.go), and
	// proven how many of those may be deleted so far.
	listed, proven int64

	// hasKeptRow means that one of its rows has the action keep. Unless the partition is dropped after
	// all, its rows then count as kept.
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

	// dropped is a time partition that this run has dropped.
	dropped
)

// isPruning reports whether this run may still delete rows of the part.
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
