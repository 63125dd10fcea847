package check

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
)

// hasRowsTimeout keeps a locked table from delaying the check for the sake of a warning.
const hasRowsTimeout = time.Second

const hasRowsSQL = `SELECT EXISTS (SELECT FROM %s)`

// hasRows is false if the table cannot be read at the moment.
func hasRows(ctx context.Context, conn *pg.Conn, table decode.TableName) bool {
	ctx, cancel := context.WithTimeout(ctx, hasRowsTimeout)
	defer cancel()

	var exists bool
	err := conn.QueryRow(ctx, fmt.Sprintf(hasRowsSQL, table.Sanitize())).Scan(&exists)

	return err == nil && exists
}

// checkExistingRows fails if the table has rows from before setup, and the user has not chosen which
// of them to publish.
func (fs *report) checkExistingRows(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) {
	if inst.Table == nil {
		return
	}

	isFilled := hasRows(ctx, conn, inst.Outbox.Table)

	ctx, cancel := context.WithTimeout(ctx, hasRowsTimeout)
	defer cancel()

	// Before the first setup, the ledger's tables do not exist. Later, other rules say why they cannot be read.
	state, err := ledger.New(conn, inst.Outbox).Source.State(ctx)
	if err != nil && inst.Outbox.Lifecycle != definition.Proposed {
		return
	}

	fs.AddError(rules.RequireBackfill(inst.Outbox, state.Stage, isFilled))
}

// checkAppendFunction checks outbox_append, the SQL function that producers call. It must run last:
// several checks are skipped after a failure, and a broken function is no reason to skip them.
func (c *fullCheck) checkAppendFunction(ctx context.Context) {
	if !c.isPostgresInspected() {
		return
	}

	findings, err := rules.AppendFunction(ctx, c.conn, c.inst)
	c.findings.Append(findings...)
	c.addError(err, fixPostgres)
}

// checkSequenceID warns about event IDs that come from a sequence. An integer probably does, even if
// it is the producer that calls nextval.
func (fs *report) checkSequenceID(inst *catalog.Installation) {
	column := inst.Column(decode.FieldEventID)
	if column == nil || column.BaseType == catalog.TypeUUID {
		return
	}

	integerTypes := []string{catalog.TypeSmallint, catalog.TypeInteger, catalog.TypeBigint}
	if column.HasSequence || slices.Contains(integerTypes, column.BaseType) {
		fs.Warn(fault.CodeTableSequenceID, "use a uuid column as the event ID (docs/limitations.md#event-ids-can-repeat)",
			"event ID column %s is not a UUID: a sequence can reissue IDs after a failover, "+
				"and consumers that deduplicate by event ID would then ignore new events", column.Name)
	}
}

// checkRowFilters warns about a row filter, unless the table has other outboxes. Those are its shards, whose
// events would be duplicated without the filter.
func (fs *report) checkRowFilters(inst *catalog.Installation, others []definition.Outbox) {
	if inst.Publication == nil {
		return
	}

	entry := inst.Publication.Find(inst.Outbox.Table)
	if entry == nil || entry.RowFilter == nil {
		return
	}

	observed := fmt.Sprintf("publication %s includes only the rows of %s that match %s", inst.Publication.Name, entry.Name, *entry.RowFilter)
	isShard := slices.ContainsFunc(others, func(other definition.Outbox) bool { return other.Table == inst.Outbox.Table })

	if isShard {
		fs.Add(rules.LevelOK, fault.CodePublicationRowFilter, "", "%s: the other outboxes of the table have to cover the rest", observed)
		return
	}

	fix := rules.ReplaceEntry(inst, catalog.SQLName(inst.Outbox.Table))
	fs.Warn(fault.CodePublicationRowFilter, fix, "%s: no outbox delivers the others", observed)
}

// checkReplicaIdentity reports a publication, usually another program's, that prevents pruning.
func (fs *report) checkReplicaIdentity(ctx context.Context, conn *pg.Conn, table decode.TableName) error {
	publication, err := catalog.FindBlockingPublication(ctx, conn, table)
	if err != nil {
		return err
	}

	if publication != "" {
		fs.Fail(fault.CodeTableIdentity, rules.ReplicaIdentityFix(table),
			"publication %s publishes updates or deletes of %s, which has no replica identity: UPDATE and DELETE fail",
			publication, table)
	}

	return nil
}

// defaultPartitionSQL selects the name and the constraint of the default partition of a table that is
// partitioned by range. With partitioning by list, the default partition is an ordinary place for
// rows.
const defaultPartitionSQL = `
	SELECT partdefid::regclass::text, coalesce(pg_get_partition_constraintdef(partdefid), 'true')
	FROM pg_partitioned_table
	WHERE partrelid = to_regclass($1) AND partstrat = 'r' AND partdefid <> 0`

// partitionHasRowsSQL reads a partition through its parent, because the role may have no privilege on the partition itself.
const partitionHasRowsSQL = `SELECT EXISTS (SELECT FROM %s WHERE %s)`

// checkDefaultPartition warns if the default partition has rows. The usual way to move them to a
// proper partition is to insert them into the table again, which would publish their events twice.
func (fs *report) checkDefaultPartition(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	var name, constraint string

	err := conn.QueryRow(ctx, defaultPartitionSQL, outbox.Table.Sanitize()).Scan(&name, &constraint)
	if errors.Is(err, pgx.ErrNoRows) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("look up the default partition of %s: %w", outbox.Table, err)
	}

	var hasRows bool
	if err := conn.QueryRow(ctx, fmt.Sprintf(partitionHasRowsSQL, outbox.Table.Sanitize(), constraint)).Scan(&hasRows); err != nil {
		return fmt.Errorf("read partition %s: %w", name, err)
	}

	if hasRows {
		fs.Warn(fault.CodeTableDefaultPartition,
			"move them to a standalone table, and then attach that: see \"Empty the default partition\" in docs/guides/delete-old-events.md",
			"the default partition %s has rows: moving them to an attached partition, as pg_partman does, publishes them again", name)
	}

	return nil
}

// checkTableUsers warns about foreign keys to the table, and about other outboxes that publish the
// same rows. Outboxes may share a table only as shards, whose publications have disjoint row filters.
func (fs *report) checkTableUsers(ctx context.Context, conn *pg.Conn, outbox definition.Outbox) error {
	keys, err := rules.ForeignKeys(ctx, conn, outbox.Table)
	if err != nil {
		return err
	}

	fs.Append(keys...)

	others, err := catalog.ReadTablePeers(ctx, conn, outbox)
	if err != nil {
		return err
	}

	for _, other := range others {
		if !other.IsShard {
			fs.Warn(fault.CodeTableShared, "give both publications row filters that do not overlap, or uninstall one of the outboxes",
				"outbox %s also publishes rows of %s: they are delivered twice, and never pruned", other.Slot, outbox.Table)
		}
	}

	return nil
}
