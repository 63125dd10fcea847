package definition

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// These statements write outbox_definition, which stores each [Outbox] as one row. They take quoted
// literals instead of parameters, because a dry run of setup prints them as a script.
const (
	// insertSQL stores a definition. It reads table_columns, the name and number of each column,
	// from the catalog itself, because the table may not exist yet when a script is printed.
	insertSQL = `INSERT INTO %s (slot, source, publication, stream, table_columns,
  ` + changeableColumns + `)
SELECT %s, %s, %s, %s, coalesce(pg_catalog.jsonb_object_agg(attname, attnum), '{}'),
  %s
FROM pg_catalog.pg_attribute
WHERE attrelid = pg_catalog.to_regclass(%s)::oid AND attnum > 0::int2 AND NOT attisdropped;
`

	// updateSQL takes the new values and then the former ones. It matches no row if another process
	// has changed the definition since it was read.
	updateSQL = `UPDATE %s
SET (` + changeableColumns + `) = (%s)
WHERE slot = %s AND NOT removing
  AND (` + changeableColumns + `) = (%s);
`

	// renameOthersSQL gives the new name of a table to the other outboxes on that table. It finds them
	// by the OID in outbox_source, because another table may have taken the former name.
	renameOthersSQL = `UPDATE %s
SET (table_schema, table_name) = (%s)
WHERE slot <> %s AND source IN (SELECT source FROM %s WHERE table_class::oid = pg_catalog.to_regclass(%s)::oid);
`

	changeableColumns = `table_schema, table_name, columns, former_columns, payload_type, time_zone, time_unit, subject, format,
  archive_schema, archive_name`
)

// InsertSQL returns the statement that stores a new definition, with the columns that its table has by then. It
// violates a unique constraint if the slot or the source is taken.
func InsertSQL(o Outbox) string {
	quote := pg.QuoteLiteral

	return fmt.Sprintf(insertSQL, o.DefinitionTable().Sanitize(),
		quote(o.Slot), quote(o.Source), quote(o.Publication), quote(o.Stream), changeableValues(o), quote(o.Table.Sanitize()))
}

// UpdateSQL returns the statements that [Update] runs.
func UpdateSQL(before, after Outbox) string {
	definitions := before.DefinitionTable().Sanitize()
	slot := pg.QuoteLiteral(before.Slot)

	update := fmt.Sprintf(updateSQL, definitions, changeableValues(after), slot, changeableValues(before))
	if after.Table == before.Table {
		return update
	}

	sources := before.StateTable("outbox_source").Sanitize()

	return fmt.Sprintf(renameOthersSQL, definitions, tableValues(after), slot, sources, pg.QuoteLiteral(after.Table.Sanitize())) + update
}

func tableValues(o Outbox) string {
	return pg.QuoteLiteral(o.Table.Schema) + ", " + pg.QuoteLiteral(o.Table.Name)
}

func changeableValues(o Outbox) string {
	quote := pg.QuoteLiteral

	// A nil map would be encoded as null.
	former := map[string][]string{}
	maps.Copy(former, o.Columns.FormerColumns)
	encodedFormer, _ := json.Marshal(former) // A map of strings is always valid.

	return strings.Join([]string{
		tableValues(o),
		quote(encodeMapping(o.Columns)),
		quote(string(encodedFormer)),
		quote(string(o.Columns.PayloadType)),
		quote(FormatTimeZone(o.Columns.Time.Zone)),
		quote(FormatTimeUnit(o.Columns.Time.Unit)),
		quote(o.Subject),
		quote(o.Format.String()),
		quote(o.Archive.Schema),
		quote(o.Archive.Name),
	}, ", ")
}

// Update changes the name of the table, the columns, how they are read, the subject, the format and the archive. It
// fails with a transient error if the definition has changed since it was read.
func Update(ctx context.Context, conn *pg.Conn, before, after Outbox) error {
	result, err := conn.Exec(ctx, UpdateSQL(before, after))
	if err != nil {
		return fmt.Errorf("update the definition of outbox %s: %w", before.Slot, err)
	}

	if result.RowsAffected() == 0 {
		return fault.NewTransient("the definition of outbox "+before.Slot+" was changed concurrently", before.Command("status"), nil)
	}

	return nil
}

const (
	setRemovingSQL = `UPDATE %s SET removing = $2 WHERE slot = $1`
	deleteSQL      = `DELETE FROM %s WHERE slot = $1`
)

// SetRemoving marks an outbox as being removed, which stops its forwarders, or withdraws the mark.
func SetRemoving(ctx context.Context, conn *pg.Conn, outbox Outbox, removing bool) error {
	statement := fmt.Sprintf(setRemovingSQL, outbox.DefinitionTable().Sanitize())

	return pg.Exec(ctx, conn, "mark outbox "+outbox.Slot, statement, outbox.Slot, removing)
}

// Delete deletes a definition.
func Delete(ctx context.Context, conn *pg.Conn, outbox Outbox) error {
	statement := fmt.Sprintf(deleteSQL, outbox.DefinitionTable().Sanitize())

	return pg.Exec(ctx, conn, "delete the definition of outbox "+outbox.Slot, statement, outbox.Slot)
}
