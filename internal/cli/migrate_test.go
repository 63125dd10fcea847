package cli_test

import (
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestUnversionedSchemaIsRejectedUntilMigrated(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.run(t, 0, "setup")

	for _, upgrade := range []string{"migrate up", "setup"} {
		env.exec(t, "DROP TABLE outbox_cdc.outbox_migration, outbox_cdc.outbox_receipt, outbox_cdc.outbox_request, outbox_cdc.outbox_gap, outbox_cdc.outbox_source")

		for _, command := range []string{"start --http off", "check", "status", "wait", "verify", "recover", "dead-letter list"} {
			if _, stderr := env.run(t, 3, strings.Fields(command)...); !strings.Contains(stderr, "outbox-cdc migrate up") {
				t.Errorf("%s: %s", command, stderr)
			}
		}

		env.run(t, 0, strings.Fields(upgrade)...)
		env.run(t, 0, "check")
	}
}

func TestPrintedMigrationsRunInTheCallersTransaction(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env["OUTBOX_CDC_COLUMNS"] = "debezium"
	env.run(t, 3, "migrate", "up")
	env.exec(t, "CREATE TABLE outbox (id uuid PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload jsonb)")

	sql, _ := env.run(t, 0, "migrate", "sql")
	if strings.Contains(sql, "001_events") {
		t.Error("the SQL creates the user's table")
	}

	env.exec(t, "BEGIN;"+sql+"ROLLBACK")
	env.run(t, 3, "migrate", "status")

	env.exec(t, sql)
	env.run(t, 0, "migrate", "status")
}

func TestMigrationsLeaveUserTablesAlone(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.exec(t, "CREATE TABLE outbox (event_id uuid UNIQUE, payload jsonb)", "CREATE TABLE inbox (id int)")

	env.run(t, 0, "migrate", "up")
	if got := env.query(t, "SELECT proname::text FROM pg_proc WHERE proname = 'outbox_append'"); len(got) > 0 {
		t.Error("a function was created for the user's table")
	}

	env.run(t, 3, "migrate", "up", "--inbox")
	env.run(t, 0, "migrate", "up", "--inbox", "--table", "other.inbox")
}
