package outboxtable

import (
	"context"
	"fmt"
	"time"

	"github.com/jackc/pgx/v5/pgtype"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// The column of occurred_at may be a timestamptz, a timestamp in the producer's time zone, or a
// number in the producer's unit. This file checks that the definition says which, and compares such a
// column with a time.

// CheckTimeColumn returns an error unless a column of the given base type can serve as occurred_at. Only
// timestamptz identifies an instant. The time zone of a timestamp and the unit of a number are known to the writer
// alone, and a wrong guess would let prune delete recent rows.
func CheckTimeColumn(outbox definition.Outbox, column, baseType string) error {
	format := outbox.Columns.Time
	observed := fmt.Sprintf("column %s of %s has type %s", pg.ReadableIdentifier(column), outbox.Table, baseType)

	var message, hint string

	switch isNumber := catalog.IsNumber(baseType); {
	case baseType == catalog.TypeInteger && format.Unit != time.Second:
		message = observed + ", so occurred_at requires --time-unit s"
		hint = TimeColumnCommand(outbox, column, baseType)

	case baseType == catalog.TypeTimestampTZ, baseType == catalog.TypeTimestamp && format.Zone != nil, isNumber && format.Unit != 0:
		return nil

	case baseType == catalog.TypeTimestamp:
		message = observed + ", so occurred_at requires --time-zone"
		hint = TimeColumnCommand(outbox, column, baseType)

	case isNumber:
		message = observed + ", so occurred_at requires --time-unit"
		hint = TimeColumnCommand(outbox, column, baseType)

	default:
		message = observed + ", but occurred_at must be a timestamp or a number"
		hint = mappingCommand(outbox, "").String() + " # events then have no time"
	}

	return fault.NewOperator(fault.CodeTableColumnType, message, hint, nil)
}

// TimeColumnCommand returns the command that maps occurred_at to a timestamp or a number.
func TimeColumnCommand(outbox definition.Outbox, column, baseType string) string {
	command := mappingCommand(outbox, column)

	switch format := outbox.Columns.Time; {
	case baseType == catalog.TypeTimestamp && format.Zone == nil:
		return command.With(definition.SettingTimeZone, "UTC").String() + " # or the time zone in which the producer writes it"
	case baseType == catalog.TypeInteger:
		return command.With(definition.SettingTimeUnit, "s").String()
	case catalog.IsNumber(baseType) && format.Unit == 0:
		return command.With(definition.SettingTimeUnit, "ms").String() + " # or s or us, as the producer writes it"
	default:
		return command.String()
	}
}

func mappingCommand(outbox definition.Outbox, occurredAt string) definition.Command {
	mapping := outbox.Columns
	_ = mapping.Set(decode.FieldOccurredAt.String(), occurredAt) // Only an extra column can be rejected.

	return outbox.ChangeCommand().With(definition.SettingColumns, definition.FormatMapping(mapping))
}

// TimeBound returns the argument for comparing a time column with a time, or NULL for the zero time. It is text,
// which PostgreSQL converts to the type of the column.
func (t Table) TimeBound(column Column, at time.Time) pgtype.Text {
	return pgtype.Text{String: formatTime(t.outbox.Columns.Time, column.BaseType, at), Valid: !at.IsZero()}
}

func formatTime(format decode.TimeFormat, baseType string, at time.Time) string {
	switch {
	case baseType == catalog.TypeTimestamp:
		return format.Timestamp(at)
	case catalog.IsNumber(baseType):
		return format.Number(at)
	default:
		return at.UTC().Format(time.RFC3339Nano)
	}
}

// hasFutureValueSQL reads the newest rows, or any if no index finds those.
const hasFutureValueSQL = `
	SELECT EXISTS (
		SELECT
		FROM (SELECT o.{column} FROM {outbox} o {newest_first} LIMIT 100000) sample
		WHERE {column} > $1)`

// HasFutureValue reports whether a sample of the rows has a time after the given one in a column. That must be a
// timestamp, or a number if the outbox has a time unit.
func (t Table) HasFutureValue(ctx context.Context, conn *pg.Conn, column catalog.Column, after time.Time) (found bool, err error) {
	var newestFirst string
	if key := t.AuditKey(); key != nil {
		newestFirst = "ORDER BY o." + key.Identifier + " DESC"
	}

	query := t.SQL(hasFutureValueSQL, "{column}", pg.QuoteIdentifier(column.Name), "{newest_first}", newestFirst)

	if err := conn.QueryRow(ctx, query, formatTime(t.outbox.Columns.Time, column.BaseType, after)).Scan(&found); err != nil {
		return false, fmt.Errorf("read %s: %w", t.outbox.Table, err)
	}

	return found, nil
}
