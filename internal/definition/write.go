package definition

import (
	"context"
	"fmt"
	"strings"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// The statements of setup have no parameters, because a dry run prints them.
const (
	insertSQL = `INSERT INTO %s (slot, source, table_schema, table_name, publication, stream, columns, payload_type, time_zone, time_unit, subject, format)
VALUES (%s, %s, %s, %s, %s, %s, %s);
`

	updateSQL = `UPDATE %s
SET (columns, payload_type, time_zone, time_unit, subject, format) = (%s)
WHERE slot = %s AND NOT removing
  AND (columns, payload_type, time_zone, time_unit, subject, format) = (%s);
`
)

// InsertSQL returns the statement that stores a new definition. It violates a unique constraint if the
// slot or the source is taken.
func InsertSQL(o config.Outbox) string {
	quote := pg.QuoteLiteral

	return fmt.Sprintf(insertSQL, o.DefinitionTable().Sanitize(),
		quote(o.Slot), quote(o.Source), quote(o.Table.Schema), quote(o.Table.Name), quote(o.Publication), quote(o.Stream),
		changeableValues(o))
}

// UpdateSQL returns the statement that [Update] runs.
func UpdateSQL(before, after config.Outbox) string {
	return fmt.Sprintf(updateSQL,
		before.DefinitionTable().Sanitize(), changeableValues(after), pg.QuoteLiteral(before.Slot), changeableValues(before))
}

func changeableValues(o config.Outbox) string {
	quote := pg.QuoteLiteral

	return strings.Join([]string{
		quote(encodeMapping(o.Columns)),
		quote(string(o.Columns.PayloadType)),
		quote(config.FormatTimeZone(o.Columns.Time.Zone)),
		quote(config.FormatTimeUnit(o.Columns.Time.Unit)),
		quote(o.Subject),
		quote(o.Format.String()),
	}, ", ")
}

// Update changes the columns, how they are read, the subject and the format. It fails with a transient error if the
// definition has changed since it was read.
func Update(ctx context.Context, conn *pg.Conn, before, after config.Outbox) error {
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
func SetRemoving(ctx context.Context, conn *pg.Conn, outbox config.Outbox, removing bool) error {
	if _, err := conn.Exec(ctx, fmt.Sprintf(setRemovingSQL, outbox.DefinitionTable().Sanitize()), outbox.Slot, removing); err != nil {
		return fmt.Errorf("mark outbox %s: %w", outbox.Slot, err)
	}

	return nil
}

// Delete deletes a definition.
func Delete(ctx context.Context, conn *pg.Conn, outbox config.Outbox) error {
	if _, err := conn.Exec(ctx, fmt.Sprintf(deleteSQL, outbox.DefinitionTable().Sanitize()), outbox.Slot); err != nil {
		return fmt.Errorf("delete the definition of outbox %s: %w", outbox.Slot, err)
	}

	return nil
}
