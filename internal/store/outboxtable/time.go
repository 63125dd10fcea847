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

// CheckTimeColumn returns an error unless a column of the given base type can serve as occurred_at,
// the time of an event. A timestamptz always can. For a timestamp the outbox must specify the time
// zone, and for a number the unit, because a wrong guess would let prune delete recent rows.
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

// HasFutureValue reports whether any row in a sample has a time later than after. The column must be
// a timestamp, or a number if the outbox has a time unit.
func (t Table) HasFutureValue(ctx context.Context, conn *pg.Conn, column catalog.Column, after time.Time) (bool, error) {
	var newestFirst string
	if key := t.AuditKey(); key != nil {
		newestFirst = "ORDER BY o." + key.Identifier + " DESC"
	}

	query := t.SQL(hasFutureValueSQL, "{column}", pg.QuoteIdentifier(column.Name), "{newest_first}", newestFirst)

	return pg.QueryValue[bool](ctx, conn, "read "+t.outbox.Table.String(), query, formatTime(t.outbox.Columns.Time, column.BaseType, after))
}

// sampleMedianSQL is not misled by a stray value, such as NaN.
const sampleMedianSQL = `
	SELECT (percentile_disc(0.5) WITHIN GROUP (ORDER BY value))::float8
	FROM (SELECT %s AS value FROM %s LIMIT 1000) sample`

// GuessTimeUnit infers from a sample whether a numeric column counts seconds, milliseconds or
// microseconds: the same day in 2023 is about 1.7e9, 1.7e12 or 1.7e15. The result is right for the
// years 1973 to 5138, and zero if there are no values.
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
