package cli_test

import (
	"maps"
	"regexp"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// another returns the environment of a further outbox in the same database.
func (env environment) another() environment {
	other := maps.Clone(env)
	other["OUTBOX_CDC_SLOT"] = testenv.UniqueName("other")

	return other
}

func TestNewTableNeverTakesOverAnAppendFunction(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const followSQL = `
		DO $$ BEGIN
			EXECUTE replace(pg_get_functiondef('outbox_append'::regproc), '"public"."outbox"', 'public.events');
		END $$`

	env := newEnvironment(t)
	env.run(t, 0, "setup")
	env.exec(t, "ALTER TABLE outbox RENAME TO events", followSQL)
	env.run(t, 0, "setup", "--update", "--table", "events")

	_, stderr := env.another().run(t, 3, "setup")
	expectContains(t, stderr, "writes to another table")

	env.start(t, "start", "--http", "off")
	env.exec(t, "SELECT outbox_append('order', '1', 'Placed', '{}')")
	env.waitMessage(t, 1)
}

func TestRenameSparesTheOutboxOfASuccessor(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	former := newEnvironment(t)
	former.run(t, 0, "setup")
	former.exec(t, "ALTER TABLE outbox RENAME TO legacy", "CREATE TABLE outbox (LIKE legacy INCLUDING ALL)")

	successor := former.another()
	successor.run(t, 0, "setup")
	former.run(t, 0, "setup", "--update", "--table", "legacy")

	successor.start(t, "start", "--http", "off")
	successor.exec(t, "SELECT outbox_append('order', '1', 'Placed', '{}')")
	successor.waitMessage(t, 1)
}

func TestDocumentedStatementsRepairTheAppendFunction(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	block := regexp.MustCompile("(?s)A rename breaks.*?```sql\n(.*?)```")

	env := newEnvironment(t)
	env.run(t, 0, "setup")
	env.exec(t, "ALTER TABLE outbox RENAME TO events", "ALTER TABLE events RENAME payload TO body")
	env.exec(t, submatches(block, readFile(t, "../../docs/guides/change-an-outbox.md"))...)

	env.exec(t, "SELECT outbox_append('order', '1', 'Placed', payload => '[7]')")
	expectContains(t, env.query(t, "SELECT body::text FROM events")[0], "[7]")
}
