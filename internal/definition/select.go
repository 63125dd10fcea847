package definition

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/xrash/smetrics"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
)

// Select returns the outbox that a request names, or else the one with the default name. What else is installed
// must not matter, or a restarted forwarder could switch to another service's outbox. Select fails if the request
// contradicts that outbox.
//
// If no outbox is defined at all, the error has the code [fault.CodeNotSetUp]. If only others are, it
// has the code [fault.CodeOutboxUnknown].
func Select(outboxes []Outbox, request Request) (Outbox, error) {
	if len(outboxes) == 0 {
		// The suggested command has to be valid.
		if err := request.Propose().Validate(); err != nil {
			return Outbox{}, err
		}

		message := fmt.Sprintf("no outbox is defined in schema %s of this database", request.Schema())
		hint := request.Propose().Command("setup") + " # as the owner, with the login of the NATS administrator"

		return Outbox{}, fault.NewOperator(fault.CodeNotSetUp, message, hint, nil)
	}

	name := cmp.Or(request.Slot, DefaultSlot)
	if outbox, found := find(outboxes, name); found {
		return outbox, request.Assert(outbox)
	}

	err := fault.NewUsage(fmt.Sprintf("there is no outbox %s; this database has: %s", name, listNames(outboxes)), hintName)
	err.Code = fault.CodeOutboxUnknown

	return Outbox{}, err
}

const hintName = "name one of them with --slot"

// AmbiguityError returns the usage error for a request that names none of several outboxes.
func AmbiguityError(outboxes []Outbox) error {
	return fault.NewUsage("this database has several outboxes: "+listNames(outboxes), hintName)
}

func listNames(outboxes []Outbox) string {
	names := make([]string, len(outboxes))
	for i, outbox := range outboxes {
		names[i] = outbox.Slot
	}

	return strings.Join(names, ", ")
}

func find(outboxes []Outbox, slot string) (Outbox, bool) {
	i := slices.IndexFunc(outboxes, func(outbox Outbox) bool { return outbox.Slot == slot })
	if i < 0 {
		return Outbox{}, false
	}

	return outboxes[i], true
}

// Reload returns the current definition of an outbox that was loaded earlier. If it has been removed
// since, or is being removed, the error has the code [fault.CodeOutboxRemoved].
func Reload(ctx context.Context, conn *pg.Conn, earlier Outbox) (Outbox, error) {
	outboxes, err := List(ctx, conn, earlier.StateSchema)
	if err != nil {
		return earlier, err
	}

	current, found := find(outboxes, earlier.Slot)
	if current.Unreadable != nil {
		return earlier, current.Unreadable
	}

	// If a fixed setting differs, the outbox was uninstalled and another was set up under its name.
	if _, isAnother := FixedDifference(earlier, current); !found || isAnother {
		message := fmt.Sprintf("outbox %s has been uninstalled", earlier.Slot)
		hint := Outbox{StateSchema: earlier.StateSchema, Phase: Stored}.Command("status")

		return earlier, fault.NewOperator(fault.CodeOutboxRemoved, message, hint, nil)
	}

	return current, RefuseUnusable(current)
}

// RefuseUnusable returns an error with the code [fault.CodeOutboxRemoved] if the outbox is being removed,
// and otherwise why its definition is unreadable, if it is.
func RefuseUnusable(outbox Outbox) error {
	if outbox.Phase != Removing {
		return outbox.Unreadable
	}

	message := fmt.Sprintf("outbox %s is being uninstalled", outbox.Slot)

	// With several outboxes, uninstall requires even the default name.
	finish := outbox.CommandLine("uninstall --yes").With("slot", outbox.Slot)

	return fault.NewOperator(fault.CodeOutboxRemoved, message, finish.String()+" # only if that was interrupted", nil)
}

// variantSuffix matches what tells deliberate siblings apart, as in outbox2, outbox_v2 and outbox_eu.
var variantSuffix = regexp.MustCompile(`(_?v?\d+|_[a-z]{1,2})$`)

// NormalizeName removes the differences between naming conventions, such as those between
// created_at and CreatedAt.
func NormalizeName(name string) string {
	return strings.ToLower(strings.NewReplacer("_", "", "-", "").Replace(name))
}

// IsNearMiss reports whether one name is probably meant to be the other: they differ at most in
// naming convention and by one typing error or a plural ending.
func IsNearMiss(a, b string) bool {
	if NormalizeName(a) == NormalizeName(b) {
		return true
	}

	areSiblings := variantSuffix.ReplaceAllString(a, "") == variantSuffix.ReplaceAllString(b, "")
	if areSiblings {
		return false
	}

	// These costs allow one wrong letter, one transposition, or two letters more or less.
	const insertion, deletion, substitution, maxCost = 1, 1, 2, 2

	return smetrics.WagnerFischer(NormalizeName(a), NormalizeName(b), insertion, deletion, substitution) <= maxCost
}

// misspelledField returns an extra column whose name is a near miss of a field that the mapping does
// not set, and that field. Names that the subject template uses are deliberate.
func (o Outbox) misspelledField() (extra decode.ExtraColumn, field decode.Field, found bool) {
	isInSubject := func(extra decode.ExtraColumn) bool { return o.SubjectUses(extra.Name) }
	headers := slices.DeleteFunc(slices.Clone(o.Columns.Extra()), isInSubject)

	for field := range decode.Field(decode.NumFields) {
		if extra, found := resemblingHeader(headers, field, o.Columns.Column(field)); found && !o.Columns.IsSet(field) {
			return extra, field, true
		}
	}

	return decode.ExtraColumn{}, 0, false
}

// resemblingHeader returns a header whose name is a near miss of a field, but that has another column.
func resemblingHeader(headers []decode.ExtraColumn, field decode.Field, column string) (decode.ExtraColumn, bool) {
	for _, header := range headers {
		if header.Column != column && IsNearMiss(header.Name, field.String()) {
			return header, true
		}
	}

	return decode.ExtraColumn{}, false
}
