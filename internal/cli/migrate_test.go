package cli_test

import (
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const insertGap = "INSERT INTO outbox_dead_letter (source, position, reason_code, reason, attempts) VALUES ('s', '1:0/1:0', 'gap', '', 1)"

func TestUnversionedSchemaIsRefusedUntilMigrated(t *testing.T) {
	t.Parallel()
	b := newBox(t)
	b.run(t, 0, "setup")

	for _, upgrade := range []string{"migrate up", "setup"} {
		testenv.Exec(t, b["DATABASE_URL"], "DROP TABLE outbox_migration, outbox_receipt, outbox_source", insertGap)

		for _, command := range []string{"start --http off", "check", "status", "wait", "verify", "recover", "dead-letter list"} {
			if _, stderr := b.run(t, 3, strings.Fields(command)...); !strings.Contains(stderr, "outbox-cdc migrate up") {
				t.Errorf("%s: %s", command, stderr)
			}
		}

		b.run(t, 0, strings.Fields(upgrade)...)
		b.run(t, 0, "check")

		if gaps := testenv.Query(t, b["DATABASE_URL"], "SELECT source FROM outbox_dead_letter"); len(gaps) > 0 {
			t.Errorf("%s kept the gap row", upgrade)
		}
	}
}

func TestHintsRestoreDroppedSchemaObjects(t *testing.T) {
	t.Parallel()
	b := newBox(t)
	b.run(t, 0, "setup")

	for _, drop := range []string{"DROP FUNCTION outbox_append", "DROP TABLE outbox_source"} {
		testenv.Exec(t, b["DATABASE_URL"], drop)
		b.run(t, 3, "check")
		b.run(t, 0, "migrate", "up")
		b.run(t, 0, "check")
	}

	testenv.Exec(t, b["DATABASE_URL"], insertGap)
	for _, drop := range []string{"outbox_dead_letter DROP attempts", "outbox DROP traceparent", "outbox_receipt DROP state"} {
		testenv.Exec(t, b["DATABASE_URL"], "ALTER TABLE "+drop)
		b.run(t, 3, "migrate", "up")

		_, stderr := b.run(t, 3, "check")
		_, fix, _ := strings.Cut(stderr, "hint: ")
		testenv.Exec(t, b["DATABASE_URL"], fix)
		b.run(t, 0, "check")
	}
}

func TestPrintedMigrationsRunInTheCallersTransaction(t *testing.T) {
	t.Parallel()
	b := newBox(t)
	b["OUTBOX_CDC_COLUMNS"] = "debezium"
	b.run(t, 3, "migrate", "up")
	testenv.Exec(t, b["DATABASE_URL"], "CREATE TABLE outbox (id uuid, aggregatetype text, aggregateid text, type text, payload jsonb)")

	sql, _ := b.run(t, 0, "migrate", "sql")
	if strings.Contains(sql, "001_events") {
		t.Error("the SQL creates the user's table")
	}

	testenv.Exec(t, b["DATABASE_URL"], "BEGIN;"+sql+"ROLLBACK")
	b.run(t, 3, "migrate", "status")

	testenv.Exec(t, b["DATABASE_URL"], sql)
	b.run(t, 0, "migrate", "status")
}

func TestMigrationsLeaveUserTablesAlone(t *testing.T) {
	t.Parallel()
	b := newBox(t)
	testenv.Exec(t, b["DATABASE_URL"], "CREATE TABLE outbox (event_id uuid, payload jsonb)", "CREATE TABLE inbox (id int)")

	b.run(t, 0, "migrate", "up")
	if got := testenv.Query(t, b["DATABASE_URL"], "SELECT proname::text FROM pg_proc WHERE proname = 'outbox_append'"); len(got) > 0 {
		t.Error("a function was created for the user's table")
	}

	b.run(t, 3, "migrate", "up", "--inbox")
	b.run(t, 0, "migrate", "up", "--inbox", "--table", "other.inbox")
}
