package pg_test

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestReadableIdentifierQuotesOnlyWhereRequired(t *testing.T) {
	const reservedWordsSQL = `SELECT word FROM pg_get_keywords() WHERE catcode IN ('R', 'T')`

	names := testenv.Query(t, testenv.Postgres(t).URL("postgres"), reservedWordsSQL)
	names = append(names, "Outbox", "1st", `a"b`)

	for _, name := range names {
		want := "public." + pg.QuoteIdentifier(name)
		if got := pg.ReadableIdentifier("public", name); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}
