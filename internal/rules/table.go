package rules

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// checkTable reports an outbox table that is missing, or whose rows would not all be forwarded.
func (fs *Findings) checkTable(inst *catalog.Installation) {
	name := inst.Outbox.Table
	table := inst.Table

	if other := inst.Alternatives.ShadowingTable; other != "" {
		fs.Warn(fault.CodeTableShadowed, "qualify the table in the statements of producers, or rename "+other,
			"the search_path contains both %s and %s: one shadows the other, and only the first is forwarded", name, other)
	}

	if renamed := inst.Renamed; table == nil && renamed != nil {
		fs.Fail(fault.CodeTableMissing, followRenameHint(inst.Outbox, renamed), "table %s has been renamed to %s", name, renamed.Name)
		return
	}

	if table == nil && inst.Schema.IsTableDropped {
		fs.Append(DroppedTable(inst.Outbox)...)
		return
	}

	if table == nil {
		fs.Missing(fault.CodeTableMissing, inst.Outbox.Command("setup"),
			"table %s does not exist in database %s%s",
			name, inst.Server.Database, listAlternatives("similar", inst.Alternatives.Tables))
		return
	}

	if !table.IsTable {
		fs.Fail(fault.CodeTableKind, "name a table with --table", "%s is not a table", name)
		return
	}

	if len(table.Unlogged) > 0 {
		unlogged := table.Unlogged[0]
		fs.Fail(fault.CodeTableUnlogged, AsOwner("ALTER TABLE %s SET LOGGED", catalog.SQLName(unlogged)),
			"table %s is unlogged: its rows are not written to the WAL", unlogged)
	}

	if table.HasChildren {
		// Detaching the children would silence this finding, while a trigger goes on diverting rows to them.
		const fix = "inheritance and hypertables are not supported: have the producers write to a plain table, " +
			"or to one with declarative partitioning"

		fs.Fail(fault.CodeTableInherited, fix,
			"table %s has child tables: their rows would not be forwarded", name)
	}

	if table.RowSecurity {
		bypass := AsSuperuser("ALTER ROLE %s BYPASSRLS", pg.ReadableIdentifier(inst.Server.Role))

		fs.Deny(Repair, fault.CodeTableRowSecurity, ForForwarder(inst, bypass),
			"table %s has row-level security: commands that read it fail", name)
	}

	fs.Append(Columns(inst)...)
	fs.checkUniqueID(inst)
}

// checkUniqueID reports an event ID column without a unique index. Forwarders and consumers identify an
// event by its ID, so one event would pass for all rows that share it.
func (fs *Findings) checkUniqueID(inst *catalog.Installation) {
	column := inst.Column(decode.FieldEventID)
	if column == nil || column.IsUnique {
		return
	}

	// checkTable rejects a table with child tables, and no index would change that. A hypertable of
	// TimescaleDB would even reject the suggested statement.
	if inst.Table.HasChildren {
		return
	}

	fs.Block(Forwarding, fault.CodeTableUniqueID, uniqueIndexFix(inst, column.Name),
		"event ID column %s of table %s has no unique index: events that share an ID would be lost; "+
			"if its values repeat, choose another column with --columns",
		column.Name, inst.Outbox.Table)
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

// followRenameHint returns the command that points the outbox at the new name of its table, and of any
// columns that were renamed along with it.
func followRenameHint(outbox definition.Outbox, renamed *catalog.RenamedTable) string {
	command := outbox.CommandLine("setup --update").With(definition.SettingTable, renamed.Name.String())

	if columns := definition.FormatMapping(withRenamedColumns(outbox.Columns, renamed.Table)); columns != definition.FormatMapping(outbox.Columns) {
		command = command.With(definition.SettingColumns, columns)
	}

	return command.String()
}

// DroppedTable reports that the table of a stored outbox does not exist.
func DroppedTable(outbox definition.Outbox) Findings {
	var fs Findings

	fix := fmt.Sprintf("restore the table, or give its name to the one that has replaced it; if it was only renamed, run %s; "+
		"to give up any undelivered events and start over, run %s",
		outbox.FixCommand("table", "NEW_NAME"), outbox.CommandLine("uninstall --accept --yes").With("slot", outbox.Slot))

	fs.Fail(fault.CodeTableMissing, fix, "table %s of outbox %s no longer exists", outbox.Table, outbox.Slot)

	return fs
}

// ForeignKeys warns of each foreign key that refers to a table, and says what pruning does to it.
func ForeignKeys(ctx context.Context, conn *pg.Conn, table decode.TableName) (Findings, error) {
	keys, err := catalog.ReadForeignKeys(ctx, conn, table)
	if err != nil {
		return nil, err
	}

	var fs Findings

	for _, key := range keys {
		effect := "pruning fails at a row that is still referenced"

		switch key.OnDelete {
		case "CASCADE":
			effect = "pruning also deletes the referencing rows, and does not archive them"
		case "SET NULL", "SET DEFAULT":
			effect = "pruning overwrites the references"
		}

		fs.Warn(fault.CodeTableForeignKey, AsOwner("ALTER TABLE %s DROP CONSTRAINT %s", key.Table, key.Name),
			"foreign key %s of %s refers to %s with ON DELETE %s: %s", key.Name, key.Table, table, key.OnDelete, effect)
	}

	return fs, nil
}
