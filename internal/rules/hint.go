package rules

import (
	"errors"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/store/slot"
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
