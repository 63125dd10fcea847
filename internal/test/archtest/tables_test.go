package archtest

import (
	"regexp"
	"strings"
	"testing"
)

// ledgerTable matches a table of the ledger where a statement names it, which is after its schema.
var ledgerTable = regexp.MustCompile(`\.outbox_(receipt|request|gap)\b`)

func TestOnlyTheLedgerQueriesItsTables(t *testing.T) {
	for name, text := range readTextFiles(t) {
		isProgram := strings.HasSuffix(name, ".go") && !strings.HasSuffix(name, "_test.go") && !strings.HasPrefix(name, "internal/test/")
		if !isProgram || strings.HasPrefix(name, "internal/store/ledger/") {
			continue
		}

		if table := ledgerTable.FindString(text); table != "" {
			t.Errorf("%s: add a method to package ledger instead of querying %s", name, table[1:])
		}
	}
}
