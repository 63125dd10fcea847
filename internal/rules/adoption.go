package rules

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/ledger"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
)

// An outbox can adopt a table that was designed for another program, such as a poller. This file
// warns where that design assumes something that the forwarder does not do. A poller may hold a row
// back until its send_at, for example, whereas the forwarder publishes it at its commit.

// futureSlack is how far a producer's clock may be ahead before a time counts as being in the future.
const futureSlack = time.Minute

// OccurredAt warns if an existing table has no column for occurred_at.
func OccurredAt(inst *catalog.Installation) Findings {
	mapping := inst.Outbox.Columns

	// A field that the user has unmapped is left out deliberately.
	if inst.Table == nil || mapping.IsSet(decode.FieldOccurredAt) || inst.Column(decode.FieldOccurredAt) != nil {
		return nil
	}

	// A column that is added after setup is not used until the definition names it.
	fix := AsOwner("ALTER TABLE %s ADD COLUMN occurred_at timestamptz NOT NULL DEFAULT now()", catalog.SQLName(inst.Outbox.Table)) +
		", then run: " + timeColumnCommand(asStored(inst.Outbox), "occurred_at", catalog.TypeTimestampTZ)

	if i := slices.IndexFunc(inst.Table.Columns, IsCreationTime); i >= 0 {
		fix = timeColumnCommand(asStored(inst.Outbox), inst.Table.Columns[i].Name, inst.Table.Columns[i].BaseType)
	}

	var fs Findings
	fs.Warn(fault.CodeTableNoTime, fix,
		"no column of %s is mapped to occurred_at: messages have no time, and --since is unavailable", inst.Outbox.Table)

	return fs
}

// asStored returns the outbox as it will be after setup, for the fix of a warning. A warning does not
// stop setup, so by the time that the user reads the fix, it has to say "setup --update".
func asStored(outbox definition.Outbox) definition.Outbox {
	outbox.Phase = definition.Stored

	return outbox
}

// IsCreationTime reports whether the name and the type of a column suggest that it is when the row was written.
func IsCreationTime(column catalog.Column) bool {
	hasFittingName := slices.Contains(definition.CreationTimeNames, definition.NormalizeName(column.Name))

	return hasFittingName && (column.IsTimestamp() || catalog.IsNumber(column.BaseType))
}

// UnpublishedColumns returns the columns of the table that no message contains, quoted where SQL requires it.
func UnpublishedColumns(inst *catalog.Installation) []string {
	mapped := inst.Outbox.MappedColumns()
	names := []string{}

	for _, column := range inst.Table.Columns {
		if !slices.Contains(mapped, column.Name) {
			names = append(names, pg.ReadableIdentifier(column.Name))
		}
	}

	return names
}

// Surprises reports a wrong time unit, a schedule in the table, and a way in which it can repeat or omit an insert. It is
// best-effort: a table that cannot be read at the moment yields no finding.
func Surprises(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) Findings {
	if inst.Table == nil || Columns(inst).Fault() != nil {
		return nil
	}

	fs := TimeUnit(ctx, conn, inst)
	fs.checkPartitionKeys(inst)
	fs.checkPendingIndexes(ctx, conn, inst)

	return append(fs, FutureTimes(ctx, conn, inst)...)
}

// TimeUnit fails if the rows contradict --time-unit. A table that cannot be read yields no finding.
func TimeUnit(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) (fs Findings) {
	column := inst.Column(decode.FieldOccurredAt)
	if column == nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, newestRowTimeout)
	defer cancel()

	if err := CheckTimeUnit(ctx, conn, inst.Outbox, column.Name, column.BaseType); fault.Is(err, fault.CodeTableColumnType) {
		fs.AddError(err)
	}

	return fs
}

// checkPartitionKeys warns about a partition key that the application may update. If the table is
// partitioned by status, setting that to "sent" moves the row, which the WAL records as an insert.
// The fields of an event, an ID and a creation time are trusted not to change.
func (fs *Findings) checkPartitionKeys(inst *catalog.Installation) {
	var mapped []string
	for field := range decode.Field(decode.NumFields) {
		mapped = append(mapped, inst.Outbox.Columns.Column(field))
	}

	for _, name := range inst.Table.PartitionKeys {
		column := inst.Table.Column(name)
		if column == nil {
			continue
		}

		isConstant := slices.Contains(mapped, name) || name == "id" || column.HasSequence || IsCreationTime(*column)
		if isConstant {
			continue
		}

		key := pg.ReadableIdentifier(name)

		fs.Warn(fault.CodeTablePartitionKey, "never update "+key+", or partition the table by its creation time",
			"table %s is partitioned by %s: an UPDATE that moves a row to another partition is an insert in the WAL, "+
				"and publishes the event again", inst.Outbox.Table, key)
	}
}

// checkPendingIndexes warns about a unique index on the rows that a poller has yet to send. Without the
// poller, no row ever leaves that index.
func (fs *Findings) checkPendingIndexes(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) {
	ctx, cancel := context.WithTimeout(ctx, newestRowTimeout)
	defer cancel()

	indexes, err := catalog.ReadPartialIndexes(ctx, conn, inst.Outbox.Table)
	if err != nil {
		return
	}

	for _, index := range indexes {
		var testsState, hasUniqueKey bool

		for _, column := range inst.Table.Columns {
			if slices.Contains(index.Tested, column.Name) && mayBePollerState(inst.Outbox, column, index.Predicate) {
				testsState = true
			}
			if slices.Contains(index.Keys, column.Name) && column.IsUnique {
				hasUniqueKey = true
			}
		}

		// With a key that is unique anyway, such as the event ID, the index causes no further conflicts.
		if !testsState || hasUniqueKey {
			continue
		}

		fs.Warn(fault.CodeTablePendingIndex, AsOwner("DROP INDEX %s", index.Name)+", after removing the producers' ON CONFLICT for it",
			"unique index %s covers the rows where %s, which the forwarder never changes: "+
				"a later event with the same key is rejected, or its upsert becomes an update, which is never published",
			index.Name, index.Predicate)
	}
}

// isStateName matches the normalized names of columns in which pollers keep their state.
var isStateName = regexp.MustCompile(`status|state|stage|phase|pending|sent|published|processed|dispatched|delivered|attempt|retr[iy]`).MatchString

// mayBePollerState reports whether a column that a predicate tests looks like one that changes after the insert.
func mayBePollerState(outbox definition.Outbox, column catalog.Column, predicate string) bool {
	hasTest := func(test string) bool {
		return strings.Contains(predicate, "("+pg.ReadableIdentifier(column.Name)+" "+test+")")
	}

	switch {
	case hasTest("IS NOT NULL") && !column.HasDefault:
		return false // It is an optional key, or a new row is not in the index.
	case isStateName(definition.NormalizeName(column.Name)):
		return true
	case slices.Contains(outbox.MappedColumns(), column.Name), column.HasSequence, IsCreationTime(column):
		return false
	default:
		return column.HasDefault || column.Category == catalog.CategoryBoolean || hasTest("IS NULL")
	}
}

// FutureTimes warns about a column that may be a schedule. A table that cannot be read yields no finding.
func FutureTimes(ctx context.Context, conn *pg.Conn, inst *catalog.Installation) (fs Findings) {
	ctx, cancel := context.WithTimeout(ctx, newestRowTimeout)
	defer cancel()

	table, err := outboxtable.Describe(ctx, conn, inst.Outbox)
	if err != nil {
		return nil
	}

	for _, column := range inst.Table.Columns {
		isOccurredAt := column.Name == inst.Outbox.Columns.Column(decode.FieldOccurredAt)
		if !column.IsTimestamp() && !isOccurredAt {
			continue
		}

		if isFuture, _ := table.HasFutureValue(ctx, conn, column, inst.Server.Now.Add(futureSlack)); !isFuture {
			continue
		}

		fix := "keep delayed events in a table of their own until they are due (docs/RECIPES.md#delayed-events)"
		if column.BaseType != catalog.TypeTimestampTZ {
			fix += "; or, if the values are not meant to be in the future, correct --time-zone or --time-unit"
		}

		fs.Warn(fault.CodeTableFutureTime, fix,
			"column %s of %s has values in the future: if that is a schedule, it is ignored, and each event is published at its commit",
			pg.ReadableIdentifier(column.Name), inst.Outbox.Table)
	}

	return fs
}

// RequireBackfill fails if the table has rows, and no backfill has decided about those that predate setup.
func RequireBackfill(outbox definition.Outbox, phase ledger.SetupStage, hasRows bool) error {
	if phase != ledger.PhaseNew || !hasRows {
		return nil
	}

	message := fmt.Sprintf("table %s already has rows: choose which of them to publish "+
		"with --backfill all, --backfill none or --backfill-where SQL", outbox.Table)

	// Without a choice, setup changes nothing, and suggests one.
	return fault.NewOperator(fault.CodeBackfillMissing, message, outbox.Command("setup"), nil)
}
