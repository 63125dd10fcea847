package check

import (
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// UniqueID reports an event ID column without a unique index. Receipts and consumers identify an
// event by its ID, so one event would pass for all rows that share it.
func UniqueID(inst *catalog.Installation) Findings {
	column := eventIDColumn(inst)
	if column == nil || column.IsUnique {
		return nil
	}

	var fs Findings
	fs.fail(fault.CodeTableUniqueID, uniqueIndexFix(inst, column.Name),
		"event ID column %s of table %s has no unique index: events that share an ID would be lost; "+
			"if its values repeat, choose another column with --columns",
		column.Name, inst.Outbox.Table)

	return fs
}

// uniqueIndexFix returns the statement that creates a unique index on a column, if PostgreSQL
// allows one.
func uniqueIndexFix(inst *catalog.Installation, column string) string {
	if slices.Contains(inst.Table.PartitionKeys, "") {
		return "partition the table by columns: PostgreSQL allows no unique index if a partition key is an expression"
	}

	keys := []string{pg.ReadableIdentifier(column)}
	for _, key := range inst.Table.PartitionKeys {
		if key != column {
			keys = append(keys, pg.ReadableIdentifier(key))
		}
	}

	// PostgreSQL cannot build the index of a partitioned table concurrently.
	command := "CREATE UNIQUE INDEX CONCURRENTLY"
	if inst.Table.IsPartitioned {
		command = "CREATE UNIQUE INDEX"
	}

	return fmt.Sprintf("%s ON %s (%s)", command, catalog.SQLName(inst.Outbox.Table), strings.Join(keys, ", "))
}

// checkSequenceID warns about event IDs that come from a sequence. An integer probably does, even if
// it is the producer that calls nextval.
func (fs *Findings) checkSequenceID(inst *catalog.Installation) {
	column := eventIDColumn(inst)
	if column == nil || column.BaseType == catalog.TypeUUID {
		return
	}

	integerTypes := []string{catalog.TypeSmallint, catalog.TypeInteger, catalog.TypeBigint}
	if column.HasSequence || slices.Contains(integerTypes, column.BaseType) {
		fs.warn(fault.CodeTableSequenceID, "use a uuid column as the event ID (docs/MESSAGES.md#event-ids)",
			"event ID column %s is not a UUID: a sequence can reissue IDs after a failover, "+
				"and consumers that deduplicate by event ID would then ignore new events", column.Name)
	}
}

// eventIDColumn returns nil if the table or the column does not exist.
func eventIDColumn(inst *catalog.Installation) *catalog.Column {
	if inst.Table == nil {
		return nil
	}

	return inst.Table.Column(inst.Outbox.Columns.Column(decode.FieldEventID))
}
