package rules

import (
	"errors"
	"fmt"
	"math"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// Classify is like [fault.Classify], but also supplies the hint for errors of the packages under
// internal/store. Those know nothing of the command line: package slot reports that a slot is lost,
// and Classify adds "outbox-cdc recover". Any code that shows or records the hint of an error must use
// it.
func Classify(err error) *fault.Error {
	failure := fault.Classify(err)

	hint := hintFor(failure)
	if hint == "" || failure.Hint != "" {
		return failure
	}

	hinted := *failure
	hinted.Hint = hint

	return &hinted
}

// hintFor returns the next step after the failure of a store, or "" for any other failure.
func hintFor(failure *fault.Error) string {
	if cause, ok := errors.AsType[*slot.Error](failure); ok {
		if failure.Code == fault.CodeColumnMissing {
			return MissingColumnHint(cause.Outbox)
		}

		return cause.Outbox.Command("recover")
	}

	if cause, ok := errors.AsType[*outboxtable.ColumnError](failure); ok {
		return unusableColumnHint(cause)
	}

	if cause, ok := errors.AsType[*deadletter.SelectionError](failure); ok {
		return selectionHint(cause)
	}

	if errors.Is(failure, catalog.ErrStandby) {
		return "specify the primary, or all hosts, in --database-url"
	}

	return hintsByCode[failure.Code]
}

// hintsByCode has the hints that are the same for every outbox.
var hintsByCode = map[fault.Code]string{
	fault.CodeSlotForeign: "set up the outbox with another --slot, or drop that slot if it is unused",

	fault.CodeServerOutputPlugin: "have the PostgreSQL administrator add " + slot.OutputPlugin +
		" to output_plugin_libraries, and reload PostgreSQL",

	fault.CodeSchemaOwner: "if you trust that role, repeat the command as that role or name its outbox table with --table; " +
		"otherwise choose another --state-schema",
}

// MissingColumnHint returns the advice for rows in the slot that do not fit the mapping.
func MissingColumnHint(outbox definition.Outbox) string {
	return fmt.Sprintf("map a renamed column, or unmap a new column until those rows are delivered, with %s; "+
		"otherwise decide whether to replace the slot, which loses any waiting event whose row is deleted: %s && %s",
		outbox.FixCommand(definition.SettingColumns, "MAPPING"), outbox.Command("slot drop --yes"), outbox.Command("recover"))
}

// unusableColumnHint returns the command that corrects the mapping.
func unusableColumnHint(err *outboxtable.ColumnError) string {
	switch {
	case err.Candidate == "":
		return requiredColumn{field: err.Field.String()}.remapHint(err.Outbox)

	case err.BaseType == catalog.TypeTimestampTZ, err.BaseType == catalog.TypeTimestamp, catalog.IsNumber(err.BaseType):
		return timeColumnCommand(err.Outbox, err.Candidate, err.BaseType)

	default:
		return remapCommand(err.Outbox, decode.FieldOccurredAt.String(), "").String() + " # events then have no time"
	}
}

// AsOwner returns a statement as a fix. The forwarder's role usually may not run it.
func AsOwner(format string, args ...any) string {
	return fmt.Sprintf(format, args...) + "; -- as the owner"
}

// AsSuperuser is like [AsOwner], for a statement that needs a superuser.
func AsSuperuser(format string, args ...any) string {
	return fmt.Sprintf(format, args...) + "; -- as a superuser"
}

// remapCommand returns the command that maps a field to a column, or to none if column is "".
func remapCommand(outbox definition.Outbox, field, column string) definition.Command {
	mapping := outbox.Columns
	_ = mapping.Set(field, column) // Callers add no new header, and unmap only optional fields.

	return outbox.ChangeCommand().With(definition.SettingColumns, definition.FormatMapping(mapping))
}

// asStored returns the outbox as it will be after setup, for the fix of a warning. A warning does not
// stop setup, so by the time that the user reads the fix, it has to say "setup --update".
func asStored(outbox definition.Outbox) definition.Outbox {
	outbox.Lifecycle = definition.Stored

	return outbox
}

// EditStream returns the command of the nats CLI that applies the formatted flags to a stream.
func EditStream(info sink.StreamStatus, format string, args ...any) string {
	return "nats stream edit " + info.Name + " " + fmt.Sprintf(format, args...)
}

// NATSSize formats a size for the nats CLI, which rejects a number that exceeds 32 bits. A size that
// needs a unit is rounded down to it.
func NATSSize(bytes int64) string {
	for _, unit := range []string{"", "KiB", "MiB"} {
		if bytes <= math.MaxInt32 {
			return fmt.Sprint(bytes) + unit
		}

		bytes >>= 10
	}

	return fmt.Sprint(bytes) + "GiB"
}
