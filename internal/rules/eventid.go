package rules

import (
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// UniqueID reports an event ID column without a unique index. Receipts and consumers identify an
// event by its ID, so one event would pass for all rows that share it.
func UniqueID(inst *catalog.Installation) Findings {
	column := inst.Column(decode.FieldEventID)
	if column == nil || column.IsUnique {
		return nil
	}

	// checkTable rejects a table with child tables, and no index would change that. A hypertable of
	// TimescaleDB would even reject the suggested statement.
	if inst.Table.HasChildren {
		return nil
	}

	var fs Findings
	fs.Block(Forwarding, fault.CodeTableUniqueID, uniqueIndexFix(inst, column.Name),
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

	return AsOwner("%s ON %s (%s)", command, catalog.SQLName(inst.Outbox.Table), strings.Join(keys, ", "))
}
