package definition

import (
	"regexp"
	"slices"
	"strings"

	"github.com/xrash/smetrics"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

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

// variantSuffix matches what tells deliberate siblings apart, as in outbox2, outbox_v2 and outbox_eu.
var variantSuffix = regexp.MustCompile(`(_?v?\d+|_[a-z]{1,2})$`)

// NormalizeName removes the differences between naming conventions, such as those between
// created_at and CreatedAt.
func NormalizeName(name string) string {
	return strings.ToLower(strings.NewReplacer("_", "", "-", "").Replace(name))
}

// misspelledField finds a typing error in --columns. Any key that is not a field defines a message
// header, so "event_typ=kind" would silently add a header instead of mapping event_type. It returns
// such a header and the field that was probably meant, unless that field is mapped too or the subject
// template uses the header.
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
