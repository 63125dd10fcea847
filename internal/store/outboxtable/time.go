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

	var message string

	switch isNumber := catalog.IsNumber(baseType); {
	case baseType == catalog.TypeInteger && format.Unit != time.Second:
		message = observed + ", so occurred_at requires --time-unit s"

	case baseType == catalog.TypeTimestampTZ, baseType == catalog.TypeTimestamp && format.Zone != nil, isNumber && format.Unit != 0:
		return nil

	case baseType == catalog.TypeTimestamp:
		message = observed + ", so occurred_at requires --time-zone"

	case isNumber:
		message = observed + ", so occurred_at requires --time-unit"

	default:
		message = observed + ", but occurred_at must be a timestamp or a number"
	}

	cause := &ColumnError{Outbox: outbox, Field: decode.FieldOccurredAt, Candidate: column, BaseType: baseType, message: message}

	return fault.NewOperator(fault.CodeTableColumnType, "", "", cause)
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

// A numeric time column does not say whether it counts seconds, milliseconds or microseconds. Its
// values do: the same day in 2023 is about 1.7e9, 1.7e12 or 1.7e15.

// sampleMedianSQL is not misled by a stray value, such as NaN.
const sampleMedianSQL = `
	SELECT (percentile_disc(0.5) WITHIN GROUP (ORDER BY value))::float8
	FROM (SELECT %s AS value FROM %s LIMIT 1000) sample`

// GuessTimeUnit returns the unit in which a sample of a numeric column is in this era, from 1973 to 5138. It
// returns zero if there are no values.
func GuessTimeUnit(ctx context.Context, conn *pg.Conn, table decode.TableName, column string) (time.Duration, error) {
	var median *float64

	if err := conn.QueryRow(ctx, fmt.Sprintf(sampleMedianSQL, pg.QuoteIdentifier(column), table.Sanitize())).Scan(&median); err != nil {
		return 0, fmt.Errorf("read %s: %w", table, err)
	}

	switch {
	case median == nil:
		return 0, nil
	case *median < 1e11:
		return time.Second, nil
	case *median < 1e14:
		return time.Millisecond, nil
	default:
		return time.Microsecond, nil
	}
}
