package check

import (
	"context"
	"fmt"
	"slices"
	"time"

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

// checkExistingRows reports a table whose rows wait for the choice of a backfill.
func (fs *report) checkExistingRows(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) {
	if inst.Table == nil {
		return
	}

	isFilled := hasRows(ctx, conn, inst.Outbox.Table)

	ctx, cancel := context.WithTimeout(ctx, hasRowsTimeout)
	defer cancel()

	// Before the first setup, the ledger's tables do not exist. Later, other rules say why they cannot be read.
	state, err := ledger.New(conn, inst.Outbox).Source.State(ctx)
	if err != nil && inst.Outbox.Phase != definition.Proposed {
		return
	}

	fs.AddError(rules.RequireBackfill(inst.Outbox, state.Phase, isFilled))
}

// checkAppendFunction follows the other stages, which would stop at its failure although delivery works.
func (c *fullCheck) checkAppendFunction(ctx context.Context) {
	if c.inst == nil {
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
		fs.Warn(fault.CodeTableSequenceID, "use a uuid column as the event ID (docs/MESSAGES.md#event-ids)",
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
