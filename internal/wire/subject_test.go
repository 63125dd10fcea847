package wire_test

import (
	"testing"

	"github.com/nats-io/nats-server/v2/server"

	"github.com/outbox-cdc/outbox-cdc/internal/wire"
)

func TestOnlyLiteralSubjectsAreValid(t *testing.T) {
	for _, subject := range []string{"a", "a.b", "a.ä.%20", "$SYS.a"} {
		if reason := wire.InvalidSubject(subject); reason != "" {
			t.Errorf("subject %q is invalid: %s", subject, reason)
		}
	}

	for _, subject := range []string{
		"", ".", "a.", ".a", "a..b",
		"a b", "a\tb", "a\x00", "a\x7f", "a\xff",
		"a.*", "a.>", "a*b",
	} {
		if wire.InvalidSubject(subject) == "" {
			t.Errorf("subject %q is valid", subject)
		}
	}
}

func TestSystemSubjectsAndInboxesAreReserved(t *testing.T) {
	for subject, want := range map[string]bool{
		"$JS.API.x": true,
		"_INBOX.a":  true,
		"_INBOXES":  true,
		"a.$b":      false,
		"_inbox":    false,
	} {
		if got := wire.ReservedSubject(subject); got != want {
			t.Errorf("ReservedSubject(%q) = %t", subject, got)
		}
	}
}

func TestSubjectMatchingAgreesWithTheServer(t *testing.T) {
	filters := allFilters(4)

	for _, a := range filters {
		for _, b := range filters {
			if got := wire.SubjectMatches(a, b); got != server.SubjectMatchesFilter(b, a) {
				t.Errorf("SubjectMatches(%q, %q) = %t", a, b, got)
			}
			if got := wire.SubjectsOverlap(a, b); got != server.SubjectsCollide(a, b) {
				t.Errorf("SubjectsOverlap(%q, %q) = %t", a, b, got)
			}
		}
	}
}

// allFilters returns every valid combination of two literals and the wildcards.
func allFilters(maxTokens int) []string {
	filters := []string{"a", "ab", "*", ">"}
	if maxTokens == 1 {
		return filters
	}

	for _, rest := range allFilters(maxTokens - 1) {
		filters = append(filters, "a."+rest, "ab."+rest, "*."+rest)
	}

	return filters
}
