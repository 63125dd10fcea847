package check

import (
	"context"
	"fmt"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

func (fs *Findings) checkTable(inst *catalog.Installation) {
	name := inst.Outbox.Table
	table := inst.Table

	if other := inst.Alternatives.ShadowingTable; other != "" {
		fs.warn(fault.CodeTableShadowed, "--table "+other,
			"the search_path contains both %s and %s: one shadows the other, and only the former is forwarded", name, other)
	}

	if table == nil {
		fs.fail(fault.CodeTableMissing, hintSetup,
			"table %s does not exist in database %s%s",
			name, inst.Server.Database, suggest("similar", inst.Alternatives.Tables))
		return
	}

	if !table.IsTable {
		fs.fail(fault.CodeTableKind, "outbox-cdc setup --table NAME", "%s is not a table", name)
		return
	}

	if len(table.Unlogged) > 0 {
		unlogged := table.Unlogged[0]
		fs.fail(fault.CodeTableUnlogged, fmt.Sprintf("ALTER TABLE %s SET LOGGED", catalog.SQLName(unlogged)),
			"table %s is unlogged: its rows are not written to the WAL", unlogged)
	}

	if table.HasChildren {
		fs.fail(fault.CodeTableInherited, "ALTER TABLE child NO INHERIT "+catalog.SQLName(name),
			"table %s has child tables: their rows would not be forwarded", name)
	}

	if table.RowSecurity {
		fs.warn(fault.CodeTableRowSecurity, fmt.Sprintf("ALTER ROLE %s BYPASSRLS", pg.ReadableIdentifier(inst.Server.Role)),
			"table %s has row-level security: commands that read it fail", name)
	}

	*fs = append(*fs, Columns(inst)...)
	*fs = append(*fs, UniqueID(inst)...)
}

// Columns reports where the mapping and the subject template do not fit the table, which must exist.
func Columns(inst *catalog.Installation) Findings {
	var fs Findings

	fs.checkContentType(inst, decode.FieldPayload)
	fs.checkContentType(inst, decode.FieldHeaders)

	if column := inst.Table.Column(inst.Outbox.Columns.Column(decode.FieldOccurredAt)); column != nil {
		fs.AddError(outboxtable.CheckTimeColumn(inst.Outbox.Table, column.Name, column.BaseType))
	}

	for _, required := range requiredColumns(inst.Outbox) {
		fs.checkColumnExists(inst, required)
	}

	return fs
}

// checkContentType requires the column of a field, if there is one, to be text, JSON or bytea.
func (fs *Findings) checkContentType(inst *catalog.Installation, field decode.Field) {
	column := inst.Table.Column(inst.Outbox.Columns.Column(field))
	if column == nil {
		return
	}
	if column.Category == catalog.CategoryString || column.Category == catalog.CategoryUserDefined {
		return
	}

	name := pg.ReadableIdentifier(column.Name)
	fix := fmt.Sprintf("ALTER TABLE %s ALTER COLUMN %s TYPE text", catalog.SQLName(inst.Outbox.Table), name)
	isLargeObject := column.Type == "oid"
	if isLargeObject {
		fix += fmt.Sprintf(" USING convert_from(lo_get(%s), 'UTF8')", name)
	}

	fs.fail(fault.CodeTableColumnType, fix, "column %s has type %s, which cannot store the %s", name, column.Type, field)
}

func (fs *Findings) checkColumnExists(inst *catalog.Installation, required requiredColumn) {
	column := inst.Table.Column(required.name)
	if column == nil {
		var available []string
		for _, other := range inst.Table.Columns {
			available = append(available, other.Name)
		}

		fs.fail(fault.CodeTableColumn, required.remapHint(),
			"column %q not found in table %s (required for %s)%s",
			required.name, inst.Outbox.Table, required.field, suggest("available columns", available))
	}
}

// requiredColumn is a column without which the forwarder rejects the table.
type requiredColumn struct {
	name  string
	field string
}

func (c requiredColumn) remapHint() string {
	return fmt.Sprintf("--columns %s=COLUMN", c.field)
}

func requiredColumns(outbox config.Outbox) []requiredColumn {
	var columns []requiredColumn

	for i := range decode.NumFields {
		field := decode.Field(i)

		isEssential := field == decode.FieldEventID || field == decode.FieldPayload
		isNamedByUser := outbox.Columns.Explicit(field) || outbox.SubjectUses(field.String())
		if isEssential || isNamedByUser {
			columns = append(columns, requiredColumn{name: outbox.Columns.Column(field), field: field.String()})
		}
	}

	for _, extra := range outbox.Columns.Extra() {
		columns = append(columns, requiredColumn{name: extra.Column, field: extra.Name})
	}

	return columns
}

// checkReplicaIdentity reports a publication, usually another program's, that prevents pruning.
func (fs *Findings) checkReplicaIdentity(ctx context.Context, conn *pg.Conn, table decode.TableName) error {
	publication, err := catalog.FindBlockingPublication(ctx, conn, table)
	if err != nil {
		return err
	}

	if publication != "" {
		fs.fail(fault.CodeTableIdentity, fmt.Sprintf("ALTER TABLE %s REPLICA IDENTITY FULL", catalog.SQLName(table)),
			"publication %s publishes updates or deletes of %s, which has no replica identity: UPDATE and DELETE fail",
			publication, table)
	}

	return nil
}
