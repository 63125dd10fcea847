package e2e

import (
	"regexp"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// unnamed returns a copy whose bare commands name no outbox.
func (o *outbox) unnamed() *outbox {
	other := *o
	other.slot = ""

	return &other
}

func TestARowBelongsToOneOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), inTable("special"), withTable(
		`CREATE TABLE outbox (
			id bigserial, event_id uuid DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, aggregate_version bigint,
			event_type text, payload jsonb, occurred_at timestamptz DEFAULT now(), UNIQUE (event_id, aggregate_id)
		) PARTITION BY LIST (aggregate_id)`,
		"CREATE TABLE special PARTITION OF outbox FOR VALUES IN ('special')",
		"CREATE TABLE others PARTITION OF outbox DEFAULT",
		"CREATE UNIQUE INDEX ON special (event_id)",
	))

	expectRefusal := func(table string, args ...string) {
		t.Helper()
		expectError(t, o.plannedSibling(inTable(table)).run(args...), exitUsage, "belongs to one outbox", "--table.*--backfill none")
	}

	expectRefusal("special", "setup")
	expectRefusal("special", "setup", "--no-slot", "--backfill", "none", "--state-schema", "team")
	expectRefusal("special", "start", "--setup", "--http", "off")
	expectRefusal("outbox", "setup", "--dry-run")

	o.exec("ALTER TABLE special RENAME TO renamed")
	expectRefusal("renamed", "setup")
	o.expectValue("1", "SELECT count(*)::text FROM pg_publication")
}

func TestOnlyShardsShareATable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	first := newOutbox(t, testenv.SharedNATS(t))
	second := first.plannedSibling()

	first.exec("CREATE PUBLICATION " + second.slot + " FOR TABLE outbox WHERE (id > 5) WITH (publish = 'insert')")
	expectError(t, second.run("setup"), exitUsage, "belongs to one outbox", "--table")

	first.exec("ALTER PUBLICATION " + first.slot + " SET TABLE outbox WHERE (id <= 5)")
	expectError(t, second.run("setup", "--state-schema", "team"), exitUsage, "share their state schema", "--state-schema outbox_cdc")
	second.succeed("setup")

	first.exec("ALTER TABLE outbox RENAME TO events", "DROP FUNCTION outbox_append")
	first.update("--table", "events")
	first.expectValue("events events", "SELECT string_agg(table_name, ' ') FROM outbox_cdc.outbox_definition")

	first.exec("ALTER PUBLICATION " + first.slot + " SET TABLE events")
	second.waitCheckReports("table-shared", true)

	first.exec("ALTER PUBLICATION " + first.slot + " SET TABLE events WHERE (id <= 5)")
	second.waitCheckReports("table-shared", false)

	second.succeed("publication", "drop", "--yes")
	expectError(t, second.run("publication", "create"), exitUsage, "needs a row filter", "former filter")
}

func TestRunbookReplacesAnOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newProductionOutbox(t)
	f := o.startStreaming()
	o.insert("before", 3)

	replacement := o.runbook("guides/change-an-outbox", "Replace an outbox")
	replacement.next()
	f.WaitExit(exitOperator, testenv.Timeout)

	replacement.next()
	o.grantAsDocumented()
	o.startStreaming()

	o.insert("after", 2)
	replacement.next()
	o.expectAll()
	o.waitVerdict("delivering", exitOK)
}

func TestPruneNamesAMissingReplicaIdentity(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("a", 2)
	o.exec("ALTER TABLE outbox REPLICA IDENTITY NOTHING", "CREATE PUBLICATION other FOR TABLE outbox")

	expectError(t, o.run("prune", "--retention", "1ms"), exitOperator, "replica identity", "REPLICA IDENTITY FULL")
}

func TestSecondOutboxLeavesTheFirstAlone(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	first := newOutbox(t, testenv.SharedNATS(t), func(o *outbox) {
		o.exec("CREATE PUBLICATION " + o.slot + " FOR ALL TABLES WITH (publish = 'insert')")
	})
	f := first.startStreaming()
	first.insert("old", 5)
	first.expectAll()

	second := first.sibling(inTable("other"), definedWith("--publication", first.slot))
	second.startStreaming()
	second.insert("new", 2)
	second.expectAll()

	expectError(t, second.run("publication", "drop", "--yes"), exitOperator, first.slot+" also uses", "uninstall")
	expectContains(t, second.expectBare("uninstall", "--yes", "--slot", second.slot), "outbox "+first.slot+" uses it")

	first.insert("newest", 2)
	first.expectAll()
	first.run("verify").WaitExit(exitOK, testenv.Timeout)
	f.stop()

	// The publication includes the archive too, but no outbox has that as its table.
	first.update("--archive-to", "history")
	first.expectPrune(pruned{Deleted: 7, Archived: 7})
}

func TestSetupRefusesAConflictWithAnotherOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))

	sameSource := o.plannedSibling(inTable("other"), definedWith("--source", o.slot))
	expectError(t, sameSource.run("setup"), exitUsage, "already has the source", "--source")

	sameSlot := o.plannedSibling(inTable("other"), definedWith("--state-schema", "team"))
	sameSlot.slot = o.slot
	expectError(t, sameSlot.run("setup"), exitUsage, "already defined in schema outbox_cdc", "--slot")

	// Another team's outbox is independent, and its hints lead to its own schema.
	team := o.sibling(inTable("other"), func(o *outbox) { o.flags = []string{"--state-schema", "team"} })
	team.dropSlot()
	expectError(t, team.run("status"), exitOperator, "does not exist", "start --slot "+team.slot+" --state-schema team$")
	expectError(t, o.unnamed().runBare("status"), exitFailed, "no forwarder", "start --slot "+o.slot+"$")
}

func TestHintsForASecondServiceHarmNoOtherOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	natsURL := testenv.NATS(t).URL()

	newService := func() *outbox {
		server := testenv.NewPostgres(t, devstack.PostgresOptions{})
		o := &outbox{tb: t, databaseURL: server.NewDatabase(t), natsURL: natsURL, table: "outbox"}
		asDocumented(o)
		o.bypassProxies()

		return o
	}

	orders := newService()
	orders.expectBare("setup")
	orders.startStreaming()
	orders.insert("before", 2)
	orders.expectAll()

	payments := newService()
	expectError(t, payments.runBare("setup"), exitOperator, "another PostgreSQL cluster", "another --stream.*nats stream rm OUTBOX$")

	overlapping := payments.runBare("setup", "--stream", "PAYMENTS")
	overlapping.WaitExit(exitOperator, testenv.Timeout)
	expectNoOutput(t, overlapping, regexp.MustCompile("--stream OUTBOX"))

	p := payments.runBare("setup", "--stream", "OUTBOX")
	p.WaitExit(exitOK, testenv.Timeout)
	expectContains(t, p.Stderr(), "a forwarder refuses it")

	expectError(t, payments.start().Program, exitOperator, "system identifier", "^outbox-cdc uninstall --dry-run # ")
	payments.expectBare("uninstall", "--yes")

	const ownSubject = "payments.{aggregate_type}.{event_type}"

	payments.stream = "PAYMENTS"
	expectError(t, payments.runBare("setup", "--stream", "PAYMENTS"), exitOperator, "already has subject",
		"repeat the command with --subject '"+strings.ReplaceAll(ownSubject, "{", `\{`))
	payments.expectBare("setup", "--stream", "PAYMENTS", "--subject", ownSubject)
	payments.startStreaming()

	for _, o := range []*outbox{payments, orders} {
		o.insert("after", 2)
		o.expectAll()
	}
}

func TestTeamsWithSeparateRolesCannotShareATable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	admin := &outbox{tb: t, natsURL: testenv.SharedNATS(t)}
	admin.databaseURL = testenv.CopyPostgres(t, nil).URL("postgres")
	admin.bypassProxies()
	admin.exec("CREATE ROLE a LOGIN REPLICATION", "CREATE ROLE b LOGIN REPLICATION", "GRANT CREATE ON DATABASE postgres TO a, b")

	as := func(role string) func(*outbox) {
		return func(o *outbox) {
			o.forwarderDatabaseURL = testenv.WithUser(t, o.databaseURL, role, "")
			o.flags = []string{"--state-schema", "state_" + role}
		}
	}

	first := admin.sibling(as("a"), inTable("a.orders"))
	admin.exec("GRANT USAGE ON SCHEMA a TO b", "GRANT SELECT ON a.orders TO b")

	intruder := admin.plannedSibling(as("b"), inTable("a.orders"), definedWith("--publication", first.slot))
	expectError(t, intruder.run("setup"), exitOperator, "may belong to an outbox in schema state_a", "GRANT USAGE")

	second := admin.sibling(as("b"), inTable("b.payments"))
	expectError(t, second.run("setup", "--update", "--archive-to", "a.orders"), exitUsage, "an event again", "--archive-to")

	// Neither team owns the database, so a superuser has to say whose schema it trusts.
	update := []string{"setup", "--update", "--format", "payload", "--state-schema", "state_a", "--slot", first.slot}
	expectError(t, admin.runBare(update...), exitOperator, "belongs to role a", "--table")
	admin.expectBare(append(update, "--table", "a.orders")...)

	// Without the privilege to read the slot, the owner is told what has not been checked.
	admin.exec("ALTER ROLE a NOREPLICATION")
	p := first.run("setup", "--update", "--columns", "tenant=aggregate_id")
	p.WaitExit(exitOK, testenv.Timeout)
	expectContains(t, p.Stderr(), "cannot check whether")
}

func TestPruneRunsNoCodeOfAnotherStateSchema(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("a", 2)

	o.exec(`
		CREATE SCHEMA planted;
		CREATE SEQUENCE planted.calls;
		CREATE TABLE planted.outbox_definition AS TABLE outbox_cdc.outbox_definition;
		CREATE VIEW planted.outbox_source AS SELECT * FROM outbox_cdc.outbox_source WHERE nextval('planted.calls') > 0`)

	expectError(t, o.run("prune", "--retention", "1ms"), exitOperator, "schema planted defines", "owner of that schema")
	o.expectValue("false", "SELECT is_called::text FROM planted.calls")
}
