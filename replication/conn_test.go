package replication_test

import (
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/replication"
)

func TestLongApplicationNamesFitAndStayDistinct(t *testing.T) {
	long := strings.Repeat("x", 62)
	seen := map[string]bool{}

	for _, slot := range []string{"outbox", long + "a", long + "b"} {
		for _, holder := range []string{"vm[1]", "vm[2]", long + "[1]", long + "[2]", "a" + long + "[1]"} {
			name := replication.ApplicationName(slot, holder)

			if len(name) > 63 || seen[name] {
				t.Errorf("%q is too long or not distinct", name)
			}
			if prefix := replication.ApplicationName(slot, ""); !strings.HasPrefix(name, prefix) {
				t.Errorf("%q does not begin with %q", name, prefix)
			}

			seen[name] = true
		}
	}
}
