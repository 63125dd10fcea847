package archtest

import (
	"regexp"
	"strings"
	"testing"
)

var (
	// hintSyntax matches code that builds a command line, or that passes a hint to a fault.
	hintSyntax = regexp.MustCompile(`\.(Fix|Change)?Command(Line)?\b|Hint(\(|:| = )|\bhint\w* :?= "|"outbox-cdc \w|fault\.NewUsage`)

	// flagName does not match an SQL comment, whose dashes are followed by a space.
	flagName = regexp.MustCompile(`--[a-z][a-z-]*`)
)

func TestStoresWordNoHints(t *testing.T) {
	for name, text := range readTextFiles(t) {
		if !strings.HasPrefix(name, "internal/store/") || strings.HasSuffix(name, "_test.go") {
			continue
		}

		for line := range strings.Lines(text) {
			code, _, _ := strings.Cut(line, "// ")

			// The message about a time column names the setting that is missing.
			namesFlag := flagName.MatchString(code) && !strings.Contains(code, "occurred_at requires --time-")

			if namesFlag || hintSyntax.MatchString(code) {
				t.Errorf("%s: return a typed error, and word this in internal/rules: %s", name, strings.TrimSpace(code))
			}
		}
	}
}
