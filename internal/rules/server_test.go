package rules_test

import (
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
)

// The version is faked, because the version matrix ends at PostgreSQL 18.
func TestRequiredWALLevelDependsOnTheVersion(t *testing.T) {
	tests := []struct {
		version int
		level   string

		// fix is empty if the level is sufficient.
		fix string
	}{
		{version: 18, level: "logical"},
		{version: 18, level: "replica", fix: "wal_level = 'logical'"},
		{version: 19, level: "logical"},
		{version: 19, level: "replica"},
		{version: 19, level: "minimal", fix: "wal_level = 'replica'"},
	}

	for _, test := range tests {
		var fix string
		for _, finding := range rules.WALLevel(catalog.Server{MajorVersion: test.version, WALLevel: test.level}).Failures() {
			fix = finding.Fix
		}

		if (fix == "") != (test.fix == "") || !strings.Contains(fix, test.fix) {
			t.Errorf("version %d with %s: got the fix %q, want %q", test.version, test.level, fix, test.fix)
		}
	}
}
