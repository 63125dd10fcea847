package commands

import (
	"regexp"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// unnamed returns a copy whose bare commands name no outbox.
func unnamed(o *e2e.Outbox) *e2e.Outbox {
	other := *o
	other.Slot = ""

	return &other
}

func TestARowBelongsToOneOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.InTable("special"), e2e.WithTable(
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
		e2e.ExpectError(t, o.PlannedSibling(e2e.InTable(table)).Run(args...), e2e.ExitUsage, "belongs to one outbox", "--table.*--backfill none")
	}

	expectRefusal("special", "setup")
	expectRefusal("special", "setup", "--no-slot", "--backfill", "none", "--state-schema", "team")
	expectRefusal("special", "start", "--setup", "--http", "off")
	expectRefusal("outbox", "setup", "--dry-run")

	o.Exec("ALTER TABLE special RENAME TO renamed")
	expectRefusal("renamed", "setup")
	o.ExpectValue("1", "SELECT count(*)::text FROM pg_publication")
}

func TestOnlyShardsShareATable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	first := e2e.NewOutbox(t, testenv.SharedNATS(t))
	second := first.PlannedSibling()

	first.Exec("CREATE PUBLICATION " + second.Slot + " FOR TABLE outbox WHERE (id > 5) WITH (publish = 'insert')")
	e2e.ExpectError(t, second.Run("setup"), e2e.ExitUsage, "belongs to one outbox", "--table")

	first.Exec("ALTER PUBLICATION " + first.Slot + " SET TABLE outbox WHERE (id <= 5)")
	e2e.ExpectError(t, second.Run("setup", "--state-schema", "team"), e2e.ExitUsage, "share their state schema", "--state-schema outbox_cdc")
	second.Succeed("setup")

	first.Exec("ALTER TABLE outbox RENAME TO events", "DROP FUNCTION outbox_append")
	first.Update("--table", "events")
	first.ExpectValue("events events", "SELECT string_agg(table_name, ' ') FROM outbox_cdc.outbox_definition")

	first.Exec("ALTER PUBLICATION " + first.Slot + " SET TABLE events")
	waitCheckReports(second, "table-shared", true)

	first.Exec("ALTER PUBLICATION " + first.Slot + " SET TABLE events WHERE (id <= 5)")
	waitCheckReports(second, "table-shared", false)

	second.Succeed("publication", "drop", "--yes")
	e2e.ExpectError(t, second.Run("publication", "create"), e2e.ExitUsage, "needs a row filter", "former filter")
}

func TestRunbookReplacesAnOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewProductionOutbox(t)
	f := o.StartStreaming()
	o.Insert("before", 3)

	replacement := o.Runbook("guides/change-an-outbox", "Replace an outbox")
	replacement.Next()
	f.WaitExit(e2e.ExitOperator, testenv.Timeout)

	replacement.Next()
	o.GrantAsDocumented()
	o.StartStreaming()

	o.Insert("after", 2)
	replacement.Next()
	o.ExpectAll()
	o.WaitVerdict("delivering", e2e.ExitOK)
}

func TestPruneNamesAMissingReplicaIdentity(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("a", 2)
	o.Exec("ALTER TABLE outbox REPLICA IDENTITY NOTHING", "CREATE PUBLICATION other FOR TABLE outbox")

	e2e.ExpectError(t, o.Run("prune", "--retention", "1ms"), e2e.ExitOperator, "replica identity", "REPLICA IDENTITY FULL")
}

func TestSecondOutboxLeavesTheFirstAlone(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	first := e2e.NewOutbox(t, testenv.SharedNATS(t), func(o *e2e.Outbox) {
		o.Exec("CREATE PUBLICATION " + o.Slot + " FOR ALL TABLES WITH (publish = 'insert')")
	})
	f := first.StartStreaming()
	first.Insert("old", 5)
	first.ExpectAll()

	second := first.Sibling(e2e.InTable("other"), e2e.DefinedWith("--publication", first.Slot))
	second.StartStreaming()
	second.Insert("new", 2)
	second.ExpectAll()

	e2e.ExpectError(t, second.Run("publication", "drop", "--yes"), e2e.ExitOperator, first.Slot+" also uses", "uninstall")
	e2e.ExpectContains(t, second.ExpectBare("uninstall", "--yes", "--slot", second.Slot), "outbox "+first.Slot+" uses it")

	first.Insert("newest", 2)
	first.ExpectAll()
	first.Run("verify").WaitExit(e2e.ExitOK, testenv.Timeout)
	f.Stop()

	// The publication includes the archive too, but no outbox has that as its table.
	first.Update("--archive-to", "history")
	first.ExpectPrune(e2e.Pruned{Deleted: 7, Archived: 7})
}

func TestSetupRefusesAConflictWithAnotherOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))

	sameSource := o.PlannedSibling(e2e.InTable("other"), e2e.DefinedWith("--source", o.Slot))
	e2e.ExpectError(t, sameSource.Run("setup"), e2e.ExitUsage, "already has the source", "--source")

	sameSlot := o.PlannedSibling(e2e.InTable("other"), e2e.DefinedWith("--state-schema", "team"))
	sameSlot.Slot = o.Slot
	e2e.ExpectError(t, sameSlot.Run("setup"), e2e.ExitUsage, "already defined in schema outbox_cdc", "--slot")

	// Another team's outbox is independent, and its hints lead to its own schema.
	team := o.Sibling(e2e.InTable("other"), func(o *e2e.Outbox) { o.Flags = []string{"--state-schema", "team"} })
	team.DropSlot()
	e2e.ExpectError(t, team.Run("status"), e2e.ExitOperator, "does not exist", "start --slot "+team.Slot+" --state-schema team$")
	e2e.ExpectError(t, unnamed(o).RunBare("status"), e2e.ExitFailed, "no forwarder", "start --slot "+o.Slot+"$")
}

func TestHintsForASecondServiceHarmNoOtherOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	natsURL := testenv.NATS(t).URL()

	newService := func() *e2e.Outbox {
		server := testenv.NewPostgres(t, devstack.PostgresOptions{})
		o := &e2e.Outbox{TB: t, DatabaseURL: server.NewDatabase(t), NATSURL: natsURL, Table: "outbox"}
		e2e.AsDocumented(o)
		o.BypassProxies()

		return o
	}

	orders := newService()
	orders.ExpectBare("setup")
	orders.StartStreaming()
	orders.Insert("before", 2)
	orders.ExpectAll()

	payments := newService()
	e2e.ExpectError(t, payments.RunBare("setup"), e2e.ExitOperator, "another PostgreSQL cluster", "another --stream.*nats stream rm OUTBOX$")

	overlapping := payments.RunBare("setup", "--stream", "PAYMENTS")
	overlapping.WaitExit(e2e.ExitOperator, testenv.Timeout)
	e2e.ExpectNoOutput(t, overlapping, regexp.MustCompile("--stream OUTBOX"))

	p := payments.RunBare("setup", "--stream", "OUTBOX")
	p.WaitExit(e2e.ExitOK, testenv.Timeout)
	e2e.ExpectContains(t, p.Stderr(), "a forwarder refuses it")

	e2e.ExpectError(t, payments.Start().Program, e2e.ExitOperator, "system identifier", "^outbox-cdc uninstall --dry-run # ")
	payments.ExpectBare("uninstall", "--yes")

	const ownSubject = "payments.{aggregate_type}.{event_type}"

	payments.Stream = "PAYMENTS"
	e2e.ExpectError(t, payments.RunBare("setup", "--stream", "PAYMENTS"), e2e.ExitOperator, "already has subject",
		"repeat the command with --subject '"+strings.ReplaceAll(ownSubject, "{", `\{`))
	payments.ExpectBare("setup", "--stream", "PAYMENTS", "--subject", ownSubject)
	payments.StartStreaming()

	for _, o := range []*e2e.Outbox{payments, orders} {
		o.Insert("after", 2)
		o.ExpectAll()
	}
}

func TestTeamsWithSeparateRolesCannotShareATable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	admin := &e2e.Outbox{TB: t, NATSURL: testenv.SharedNATS(t)}
	admin.DatabaseURL = testenv.CopyPostgres(t, nil).URL("postgres")
	admin.BypassProxies()
	admin.Exec("CREATE ROLE a LOGIN REPLICATION", "CREATE ROLE b LOGIN REPLICATION", "GRANT CREATE ON DATABASE postgres TO a, b")

	as := func(role string) func(*e2e.Outbox) {
		return func(o *e2e.Outbox) {
			o.ForwarderDatabaseURL = testenv.WithUser(t, o.DatabaseURL, role, "")
			o.Flags = []string{"--state-schema", "state_" + role}
		}
	}

	first := admin.Sibling(as("a"), e2e.InTable("a.orders"))
	admin.Exec("GRANT USAGE ON SCHEMA a TO b", "GRANT SELECT ON a.orders TO b")

	intruder := admin.PlannedSibling(as("b"), e2e.InTable("a.orders"), e2e.DefinedWith("--publication", first.Slot))
	e2e.ExpectError(t, intruder.Run("setup"), e2e.ExitOperator, "may belong to an outbox in schema state_a", "GRANT USAGE")

	second := admin.Sibling(as("b"), e2e.InTable("b.payments"))
	e2e.ExpectError(t, second.Run("setup", "--update", "--archive-to", "a.orders"), e2e.ExitUsage, "an event again", "--archive-to")

	// Neither team owns the database, so a superuser has to say whose schema it trusts.
	update := []string{"setup", "--update", "--format", "payload", "--state-schema", "state_a", "--slot", first.Slot}
	e2e.ExpectError(t, admin.RunBare(update...), e2e.ExitOperator, "belongs to role a", "--table")
	admin.ExpectBare(append(update, "--table", "a.orders")...)

	// Without the privilege to read the slot, the owner is told what has not been checked.
	admin.Exec("ALTER ROLE a NOREPLICATION")
	p := first.Run("setup", "--update", "--columns", "tenant=aggregate_id")
	p.WaitExit(e2e.ExitOK, testenv.Timeout)
	e2e.ExpectContains(t, p.Stderr(), "cannot check whether")
}

func TestPruneRunsNoCodeOfAnotherStateSchema(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("a", 2)

	o.Exec(`
		CREATE SCHEMA planted;
		CREATE SEQUENCE planted.calls;
		CREATE TABLE planted.outbox_definition AS TABLE outbox_cdc.outbox_definition;
		CREATE VIEW planted.outbox_source AS SELECT * FROM outbox_cdc.outbox_source WHERE nextval('planted.calls') > 0`)

	e2e.ExpectError(t, o.Run("prune", "--retention", "1ms"), e2e.ExitOperator, "schema planted defines", "owner of that schema")
	o.ExpectValue("false", "SELECT is_called::text FROM planted.calls")
}
