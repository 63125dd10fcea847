package cli_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// expectDelivery appends an event to a standard table, and waits until a forwarder has published it.
func (env environment) expectDelivery(t *testing.T, table string, flags ...string) {
	t.Helper()

	env.start(t, append([]string{"start", "--http", "off"}, flags...)...).WaitLine("streaming", testenv.Timeout)
	env.exec(t, "SELECT "+table+"_append('order', '1', 'Placed')")
	env.run(t, 0, append([]string{"wait"}, flags...)...)
}

// addOutbox sets up a further outbox with a stream of its own, and returns its name.
func (env environment) addOutbox(t *testing.T, table string) string {
	t.Helper()

	name := testenv.UniqueName("other")
	env.run(t, 0, "setup", "--slot", name, "--table", table, "--stream", name, "--subject", name+".{event_type}", "--backfill", "all")

	return name
}

func TestAddingAnOutboxLeavesTheStateTablesAlone(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Every lock that a leader could wait for conflicts with this one. It takes no transaction ID, for
	// which the creation of a slot would wait.
	const lockSQL = `
		BEGIN;
		LOCK outbox_cdc.outbox_definition, outbox_cdc.outbox_dead_letter, outbox_cdc.outbox_receipt,
		     outbox_cdc.outbox_request, outbox_cdc.outbox_gap, outbox_cdc.outbox_source, outbox_cdc.outbox_migration IN ROW EXCLUSIVE MODE`

	const versionsSQL = `
		SELECT xmin::text FROM pg_class WHERE relnamespace = 'outbox_cdc'::regnamespace
		UNION ALL
		SELECT xmin::text FROM pg_proc WHERE pronamespace = 'outbox_cdc'::regnamespace
		ORDER BY 1`

	env := newEnvironment(t)
	env.run(t, 0, "setup")
	before := env.query(t, versionsSQL)

	_, err := testenv.Connect(t, env["DATABASE_URL"]).Exec(t.Context(), lockSQL)
	must(t, err)

	script, _ := env.run(t, 0, "migrate", "sql", "--table", "payments")
	env.exec(t, "SET lock_timeout = '3s';"+script)
	env.addOutbox(t, "payments")

	env.expectDelivery(t, "refunds", "--slot", env.addOutbox(t, "refunds"))

	if after := env.query(t, versionsSQL); !slices.Equal(before, after) {
		t.Errorf("the objects of the state schema have the versions %v, want %v", after, before)
	}
}

func TestDroppedOutboxTableIsNotRecreated(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.run(t, 0, "setup")
	env.exec(t, "DROP TABLE outbox")

	for _, command := range []string{"setup", "migrate up", "migrate status", "check", "start --http off"} {
		_, stderr := env.run(t, 3, strings.Fields(command)...)
		expectContains(t, stderr, "restore the table")
	}

	env.run(t, 0, "uninstall", "--accept", "--yes")
	env.run(t, 0, "setup")
	env.expectDelivery(t, "outbox")
}

func TestDroppedStateTableHasAWayOut(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.run(t, 0, "setup")

	for _, table := range []string{"outbox_gap", "outbox_request", "outbox_dead_letter", "outbox_receipt", "outbox_source", "outbox_definition"} {
		env.exec(t, "DROP TABLE outbox_cdc."+table)

		for _, command := range []string{"setup", "migrate up", "check"} {
			_, stderr := env.run(t, 3, strings.Fields(command)...)
			expectContains(t, stderr, "delete the rows of outbox_cdc.outbox_migration and run outbox-cdc migrate up")
		}

		env.exec(t, "DELETE FROM outbox_cdc.outbox_migration")
		env.run(t, 0, "migrate", "up")
	}

	env.run(t, 0, "setup")
	env.expectDelivery(t, "outbox")
}

func TestCheckFindsADamagedStateTable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.run(t, 0, "setup")

	for table, column := range map[string]string{"outbox_receipt": "last_seq", "outbox_source": "leader"} {
		env.exec(t, "ALTER TABLE outbox_cdc."+table+" RENAME "+column+" TO damaged")

		stdout, _ := env.run(t, 3, "check")
		expectContains(t, stdout, column)

		env.exec(t, "ALTER TABLE outbox_cdc."+table+" RENAME damaged TO "+column)
	}
}

func TestGrantsThatMatchDefaultPrivilegesAreReported(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.exec(t, "ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO PUBLIC")
	env.run(t, 0, "setup")
	env.run(t, 0, "migrate", "up", "--inbox")

	// This one is deliberate, since the defaults would have granted more.
	env.exec(t, "GRANT SELECT ON outbox_cdc.outbox_gap TO PUBLIC")

	for table, commands := range map[string][]string{
		"outbox_cdc.outbox_receipt": {"check", "migrate up", "setup"},
		"public.inbox_dead_letter":  {"check", "migrate up --inbox"},
	} {
		// That is how a restore leaves the table.
		env.exec(t, "GRANT ALL ON "+table+" TO PUBLIC")
		revoke := "REVOKE ALL ON " + table + " FROM PUBLIC;"

		for _, command := range commands {
			stdout, stderr := env.run(t, 0, strings.Fields(command)...)
			expectContains(t, stdout+stderr, revoke)
		}

		env.exec(t, revoke)
	}

	if stdout, _ := env.run(t, 0, "check"); strings.Contains(stdout, "REVOKE") {
		t.Errorf("a grant is still reported:\n%s", stdout)
	}

	env.expectDelivery(t, "outbox")
}

func TestUnreadableDefinitionAffectsOnlyItsOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.run(t, 0, "setup")

	unrelated := env.addOutbox(t, "refunds")
	sharing := env.addOutbox(t, "payments")
	env.exec(t,
		"UPDATE outbox_cdc.outbox_definition SET format = 'future' WHERE slot = '"+unrelated+"'",
		"UPDATE outbox_cdc.outbox_definition SET columns = '[]', table_name = 'outbox' WHERE slot = '"+sharing+"'",
		"DROP TABLE payments")

	env.expectDelivery(t, "outbox")

	_, stderr := env.run(t, 3, "start", "--http", "off", "--slot", unrelated)
	expectContains(t, stderr, "definition of outbox "+unrelated)

	everyOutbox := environment{"DATABASE_URL": env["DATABASE_URL"], "NATS_URL": env["NATS_URL"]}
	stdout, _ := everyOutbox.run(t, 3, "status")
	expectContains(t, stdout, env["OUTBOX_CDC_SLOT"])

	env.exec(t,
		"UPDATE outbox SET occurred_at = now() - '2 days'::interval",
		"UPDATE outbox_cdc.outbox_receipt SET stored_at = now() - '2 days'::interval")

	_, stderr = env.run(t, 3, "prune", "--retention", "1h")
	expectContains(t, stderr, "definition of outbox "+sharing)

	_, stderr = env.run(t, 3, "uninstall", "--slot", sharing, "--yes")
	expectContains(t, stderr, "without a readable definition")
	env.run(t, 0, "uninstall", "--slot", sharing, "--accept", "--yes")

	env.run(t, 0, "prune", "--retention", "1h")
	if rows := env.query(t, "SELECT id::text FROM outbox"); len(rows) > 0 {
		t.Errorf("rows %v were not pruned", rows)
	}
}
