package definition

import (
	"regexp"
	"strings"

	"github.com/xrash/smetrics"

	"github.com/outbox-cdc/outbox-cdc/decode"
)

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

// misspelledField returns an extra column of the mapping whose name is a near miss of a field, and
// that field. An extra column may have any name, so those that the subject template uses are exempt.
func (o Outbox) misspelledField() (extra decode.ExtraColumn, field decode.Field, found bool) {
	for _, extra := range o.Columns.Extra() {
		for field := range decode.Field(decode.NumFields) {
			if IsNearMiss(extra.Name, field.String()) && !o.SubjectUses(extra.Name) {
				return extra, field, true
			}
		}
	}

	return decode.ExtraColumn{}, 0, false
}
