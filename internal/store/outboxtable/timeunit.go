package outboxtable

import (
	"context"
	"fmt"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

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

// CheckTimeUnit returns an error with [fault.CodeTableColumnType] if the values of a numeric occurred_at column
// contradict the outbox's unit. With one that is too small, every row would seem to be from 1970.
func CheckTimeUnit(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, column, baseType string) error {
	if !catalog.IsNumber(baseType) {
		return nil
	}

	unit, err := GuessTimeUnit(ctx, conn, outbox.Table, column)
	if err != nil || unit == 0 || unit == outbox.Columns.Time.Unit {
		return err
	}

	message := fmt.Sprintf("the values of column %s of %s are not in --time-unit %s",
		pg.ReadableIdentifier(column), outbox.Table, definition.FormatTimeUnit(outbox.Columns.Time.Unit))
	hint := mappingCommand(outbox, column).With(definition.SettingTimeUnit, definition.FormatTimeUnit(unit)).String()

	return fault.NewOperator(fault.CodeTableColumnType, message, hint, nil)
}
