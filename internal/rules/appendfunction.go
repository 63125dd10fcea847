package rules

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// AppendFunction reports a change of the table that has broken outbox_append, the SQL function with
// which producers insert events. PostgreSQL does not update a function's body when a column is
// renamed, for example, so every call then fails. The fix rewrites the function's INSERT.
//
// This stops producers rather than delivery, so it is not part of [Installation].
func AppendFunction(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) (fs Findings, err error) {
	// The fix is derived from the column mapping, so any problem with the mapping has to be fixed first.
	if isMapped := inst.Table != nil && inst.Table.IsSchemaUsable && len(Columns(inst)) == 0; !isMapped {
		return nil, nil
	}

	function, err := catalog.ReadAppendFunction(ctx, conn, inst.Outbox.Table)
	if err != nil || function == nil {
		return nil, err
	}

	table := catalog.SQLName(inst.Outbox.Table)
	columns, values, problems := adaptInsert(ctx, conn, inst, function)

	if function.IsTableStale {
		problems = append(problems, "the table has been renamed to "+table)
	}

	if len(problems) > 0 {
		insert := fmt.Sprintf("INSERT INTO %s (%s) VALUES (%s)",
			inst.Outbox.Table.Sanitize(), strings.Join(columns, ", "), strings.Join(values, ", "))

		fs.Block(Start, fault.CodeAppendFunction, AsOwner(replaceInsertSQL, pg.QuoteLiteral(function.Signature), pg.QuoteLiteral(insert)),
			"every call of function %s fails: %s", function.Name, strings.Join(problems, "; "))
	}

	for _, column := range inst.Table.Columns {
		name := pg.ReadableIdentifier(column.Name)

		isFilled := column.HasDefault || function.HasTrigger || slices.Contains(columns, name)
		if column.NotNull && !isFilled {
			fix := AsOwner("ALTER TABLE %s ALTER COLUMN %s DROP NOT NULL", table, name) +
				"; or give the column a default, or drop the function if no producer calls it"

			fs.Block(Start, fault.CodeAppendFunction, fix, "every call of function %s fails: it has no value for column %s", function.Name, name)
		}
	}

	return fs, nil
}

// replaceInsertSQL recreates a function with another INSERT statement. Its arguments are the
// function's signature and the new statement, both as string literals.
const replaceInsertSQL = `DO $$ BEGIN EXECUTE regexp_replace(pg_get_functiondef(%s::regprocedure), 'INSERT INTO[^;]*', %s); END $$`

// argumentPattern finds the argument in a value such as "payload" or "coalesce(event_version, 1)".
var argumentPattern = regexp.MustCompile(`^(?:\w+\()*(\w*)`)

// adaptInsert returns the column list and the VALUES list that the function's INSERT needs for the
// present table. problems describes each difference from the function's own lists.
func adaptInsert(
	ctx context.Context, conn *pg.Conn, inst *catalog.Installation, function *catalog.AppendFunction,
) (columns, values, problems []string) {
	for i, name := range function.Columns {
		value := function.Values[i]
		argument := argumentPattern.FindStringSubmatch(value)[1]

		column := cmp.Or(inst.Table.Column(strings.Trim(name, `"`)), inst.Table.Column(strings.ToLower(name)))
		if column == nil {
			problems = append(problems, "column "+name+" has been renamed or dropped")

			if column = successorColumn(inst, function, argument); column == nil {
				continue
			}
		}

		valueType, isArgument := function.ArgumentTypes[argument]

		isUnconverted := isArgument && valueType != column.BaseType && !strings.Contains(value, "::")
		if isUnconverted && catalog.NeedsCast(ctx, conn, inst.Outbox.Table, column.Name, valueType) {
			problems = append(problems, fmt.Sprintf("column %s has type %s, not %s", name, column.Type, valueType))
			value = convertSQL(value, column.BaseType)
		}

		columns = append(columns, pg.ReadableIdentifier(column.Name))
		values = append(values, value)
	}

	return columns, values, problems
}

// successorColumn finds the new name of a renamed column. Arguments are named after the fields of an
// event, so it returns the column to which that field is mapped, or nil if there is none or the INSERT
// already fills it.
func successorColumn(inst *catalog.Installation, function *catalog.AppendFunction, argument string) *catalog.Column {
	field, isField := decode.ParseField(argument)
	if !isField {
		return nil
	}

	column := inst.Column(field)
	if column == nil || slices.Contains(function.Columns, pg.ReadableIdentifier(column.Name)) {
		return nil
	}

	return column
}

// convertSQL returns an expression that converts value to the type of a column.
func convertSQL(value, columnType string) string {
	// A cast would interpret the backslashes of JSON.
	if columnType == "bytea" {
		return "convert_to(" + value + "::text, 'UTF8')"
	}

	return value + "::text::" + columnType
}
