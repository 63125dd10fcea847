package rules

import (
	"context"
	"fmt"
	"slices"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// OccurredAt warns if an existing table has no column for occurred_at, the time of an event. Such a
// column can be a timestamptz, a timestamp in the producer's --time-zone, or a number in its
// --time-unit.
func OccurredAt(inst *catalog.Installation) Findings {
	mapping := inst.Outbox.Columns

	// A field that the user has unmapped is left out deliberately.
	if inst.Table == nil || mapping.IsSet(decode.FieldOccurredAt) || inst.Column(decode.FieldOccurredAt) != nil {
		return nil
	}

	// A column that is added after setup is not used until the definition names it.
	fix := AsOwner("ALTER TABLE %s ADD COLUMN occurred_at timestamptz NOT NULL DEFAULT now()", catalog.SQLName(inst.Outbox.Table)) +
		", then run: " + timeColumnCommand(asStored(inst.Outbox), "occurred_at", catalog.TypeTimestampTZ)

	if i := slices.IndexFunc(inst.Table.Columns, isCreationTime); i >= 0 {
		fix = timeColumnCommand(asStored(inst.Outbox), inst.Table.Columns[i].Name, inst.Table.Columns[i].BaseType)
	}

	var fs Findings
	fs.Warn(fault.CodeTableNoTime, fix,
		"no column of %s is mapped to occurred_at: messages have no time, and --since is unavailable", inst.Outbox.Table)

	return fs
}

// isCreationTime reports whether the name and the type of a column suggest that it is when the row was written.
func isCreationTime(column catalog.Column) bool {
	hasFittingName := slices.Contains(definition.CreationTimeNames, definition.NormalizeName(column.Name))

	return hasFittingName && (column.IsTimestamp() || catalog.IsNumber(column.BaseType))
}

// TimeUnit is [CheckTimeUnit] as a rule. A table that cannot be read in time yields no finding.
func TimeUnit(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) (fs Findings) {
	column := inst.Column(decode.FieldOccurredAt)
	if column == nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, sampleTimeout)
	defer cancel()

	if err := CheckTimeUnit(ctx, conn, inst.Outbox, column.Name, column.BaseType); fault.Is(err, fault.CodeTableColumnType) {
		fs.AddError(err)
	}

	return fs
}

// CheckTimeUnit returns an error with [fault.CodeTableColumnType] if the values of a numeric occurred_at column
// contradict the outbox's unit. With one that is too small, every row would seem to be from 1970.
func CheckTimeUnit(ctx context.Context, conn *pg.Conn, outbox definition.Outbox, column, baseType string) error {
	if !catalog.IsNumber(baseType) {
		return nil
	}

	unit, err := outboxtable.GuessTimeUnit(ctx, conn, outbox.Table, column)
	if err != nil || unit == 0 || unit == outbox.Columns.Time.Unit {
		return err
	}

	message := fmt.Sprintf("the values of column %s of %s are not in --time-unit %s",
		pg.ReadableIdentifier(column), outbox.Table, definition.FormatTimeUnit(outbox.Columns.Time.Unit))
	hint := remapCommand(outbox, decode.FieldOccurredAt.String(), column).With(definition.SettingTimeUnit, definition.FormatTimeUnit(unit)).String()

	return fault.NewOperator(fault.CodeTableColumnType, message, hint, nil)
}

// timeColumnCommand returns the command that maps occurred_at to a timestamp or a number.
func timeColumnCommand(outbox definition.Outbox, column, baseType string) string {
	command := remapCommand(outbox, decode.FieldOccurredAt.String(), column)

	switch format := outbox.Columns.Time; {
	case baseType == catalog.TypeTimestamp && format.Zone == nil:
		return command.With(definition.SettingTimeZone, definition.UnknownTimeZone).String() + " # fill in the zone in which the producer writes"
	case baseType == catalog.TypeInteger:
		return command.With(definition.SettingTimeUnit, "s").String()
	case catalog.IsNumber(baseType) && format.Unit == 0:
		return command.With(definition.SettingTimeUnit, "ms").String() + " # or s or us, as the producer writes it"
	default:
		return command.String()
	}
}
