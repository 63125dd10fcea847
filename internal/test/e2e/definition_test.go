package e2e

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

func TestOnCallCommandsNeedOnlyTheURLs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), inTable("billing.events"), func(o *outbox) {
		o.exec(`CREATE SCHEMA billing`, `
			CREATE TABLE billing.events (
				id bigserial PRIMARY KEY, uid uuid NOT NULL UNIQUE DEFAULT gen_random_uuid(), kind text, route text,
				meta jsonb DEFAULT '{"tenant": "a"}', body text, created timestamptz NOT NULL DEFAULT now())`)

		o.definition = []string{
			"--columns", "event_id=uid,event_type=kind,topic=route,headers=meta,payload=body,occurred_at=created",
			"--payload-type", "json", "--subject", o.stream + ".{event_type}", "--format", "payload",
			"--publication", "chosen", "--source", "invoices",
		}
	})

	insert := func(route string) string {
		return o.value(`INSERT INTO billing.events (kind, route, body) VALUES ('paid', nullif($1, ''), '{"n": 1}') RETURNING uid::text`, route)
	}

	// The first event can only be recovered from the table.
	o.expectBare("slot", "drop", "--yes")
	first := insert(o.stream + ".routed")
	o.expectBare("recover")

	o.runBare("start", "--http", "off").WaitLine(`"state":"streaming"`, testenv.Timeout)
	second := insert("")
	poison := insert("elsewhere")
	expectError(t, o.runBare("wait"), exitOperator, "dead letter", "dead-letter retry")
	expectError(t, o.runBare("status"), exitOperator, "dead letter", "dead-letter retry")
	expectContains(t, o.expectBare("dead-letter", "list"), poison, "1 open")
	o.expectBare("dead-letter", "discard", poison, "--yes")

	expectContains(t, o.expectBare("status", "--json"), "payload=body", "invoices")
	expectContains(t, o.expectBare("check"), "payload=body", "invoices")
	expectContains(t, o.expectBare("publication", "show"), "chosen")

	for _, command := range []string{"verify", "setup", "migrate status", "slot show", "prune --retention 7d --dry-run"} {
		o.expectBare(strings.Fields(command)...)
	}

	o.expectBare("replay", first)
	o.expectBare("wait")

	var got []string
	for _, m := range o.stored() {
		got = append(got, strings.Join([]string{m.Header.Get("Outbox-Event-Id"), m.Subject, m.Header.Get("tenant"), string(m.Data)}, " "))
	}

	routed := first + " " + o.stream + `.routed a {"n": 1}`
	if want := []string{routed, second + " " + o.stream + `.paid a {"n": 1}`, routed}; !slices.Equal(got, want) {
		t.Errorf("the stream has %q, want %q", got, want)
	}

	o.expectValue("1", "SELECT count(*)::text FROM pg_replication_slots WHERE database = current_database() AND NOT temporary")
}

func TestDifferingFlagIsRefusedWithBothValues(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), definedWith("--format", "payload"))

	tests := []struct{ command, flag, given, stored string }{
		{"start", "--format", "envelope", "payload"},
		{"start", "--subject", "other.{event_type}", o.stream},
		{"recover", "--columns", "event_id=aggregate_id", "event_id=event_id"},
		{"verify", "--source", "other", o.slot},
		{"status", "--stream", "OTHER", o.stream},
		{"check", "--table", "other", "public.outbox"},
		{"wait", "--publication", "other", o.slot},
		{"tail", "--payload-type", "json", "''"},
		{"setup", "--format", "cloudevents", "payload"},
	}

	for _, test := range tests {
		p := o.runBare(test.command, test.flag, test.given)
		expectError(t, p, exitUsage, test.flag, "omit "+test.flag)
		expectContains(t, p.Stderr(), test.given, test.stored)
	}

	// Another spelling of the same definition is no difference.
	o.expectBare("verify", "--table", "outbox", "--format", "payload", "--columns", "event_id=event_id", "--payload-type", "text")
}

func TestSlotSelectsAmongSeveralOutboxes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	empty := &outbox{tb: t, databaseURL: testenv.Postgres(t).NewDatabase(t), natsURL: testenv.SharedNATS(t)}
	empty.bypassProxies()

	for _, command := range []string{"status", "start --http off", "verify", "recover", "dead-letter list", "slot show"} {
		expectError(t, empty.runBare(strings.Fields(command)...), exitOperator, "no outbox is defined", "outbox-cdc setup # as the owner")
	}

	a := empty.sibling(inTable("orders"))
	b := a.sibling(inTable("payments"))

	for _, command := range []string{"dead-letter list", "verify", "start --http off", "check"} {
		words := strings.Fields(command)

		for _, p := range []*testenv.Program{empty.runBare(words...), a.runBare(append(words, "--slot", "mistyped")...)} {
			expectError(t, p, exitUsage, a.slot, "--slot")
			expectContains(t, p.Stderr(), b.slot)
		}
	}

	all := empty.runBare("status")
	expectError(t, all, exitFailed, "no forwarder", "outbox-cdc start")

	if lines := strings.Split(strings.TrimSpace(all.Stdout()), "\n"); len(lines) != 2 {
		t.Errorf("got %q, want one line per outbox", lines)
	}

	// One has a backlog, and the other needs an operator.
	a.insert("waiting", 1)
	b.dropSlot()

	p := empty.runBare("status", "--json")
	expectError(t, p, exitOperator, b.slot, "outbox-cdc start --slot "+b.slot)

	var list struct{ Outboxes []statusReport }
	if err := json.Unmarshal([]byte(p.Stdout()), &list); err != nil || len(list.Outboxes) != 2 {
		t.Errorf("got %s and error %v, want two outboxes", p.Stdout(), err)
	}
}

func TestSubjectChangesExactlyOnceUnderLoad(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(func(cfg *jetstream.StreamConfig) {
		shortWindow(cfg)
		cfg.Subjects = append(cfg.Subjects, "new"+o.stream+".>")
	})

	// An assertion applies only to the start.
	leader := o.startStreaming("--subject", o.stream+".{aggregate_type}.{event_type}")
	standby := o.startStandby()

	load := o.startLoad(2)
	load.waitWritten(200)
	o.waitStored(1)

	o.expectBare("setup", "--update", "--subject", "new"+o.stream+".{event_type}")
	leader.waitLog("a setting of the outbox has changed")
	load.waitWritten(200)

	// Either process may lead by now, and the other may not have looked at the definition yet.
	leader.Kill()
	load.waitWritten(200)
	load.end()

	o.expectCommitOrder()
	standby.waitLog("a setting of the outbox has changed")

	var prefixes []string
	for _, m := range o.published() {
		prefix, _, _ := strings.Cut(m.Subject, ".")
		prefixes = append(prefixes, prefix)
	}

	if got, want := slices.Compact(prefixes), []string{o.stream, "new" + o.stream}; !slices.Equal(got, want) {
		t.Errorf("the subjects begin with %q, want %q", got, want)
	}
}

func TestUpdateRefusesWhatWouldBeAnotherOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), definedWith("--format", "payload"))

	const definitionSQL = "SELECT d::text FROM outbox_cdc.outbox_definition d"
	before := o.value(definitionSQL)

	for _, change := range []string{"--table other", "--columns event_id=id", "--source other", "--stream OTHER", "--publication other"} {
		expectError(t, o.runBare(strings.Fields("setup --update "+change)...), exitUsage, "cannot be changed", "to replace outbox")
	}

	expectError(t, o.runBare("setup", "--update", "--subject", "other.{event_type}"), exitOperator, "does not cover", "nats stream edit")
	expectError(t, o.runBare("setup", "--update", "--columns", "topic=missing"), exitOperator, "missing", "topic=COLUMN")
	expectError(t, o.runBare("setup", "--update", "--subject", "{event_type}.x"), exitOperator, "placeholder", "--stream-subjects")

	o.insert("backlog", 1)
	o.exec("ALTER TABLE outbox ADD COLUMN tenant text")
	expectError(t, o.runBare("setup", "--update", "--columns", "tenant=tenant"), exitOperator, "without column tenant", "outbox-cdc wait")

	expectContains(t, o.expectBare("setup", "--update", "--format", "envelope", "--dry-run"), "UPDATE")
	o.expectValue(before, definitionSQL)

	// The settings that are not given stay.
	o.expectBare("setup", "--update", "--subject", o.stream+".all")
	o.expectBare("check", "--subject", o.stream+".all", "--format", "payload")
}

func TestAdministratorsObjectsAreAdopted(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := &outbox{tb: t, databaseURL: testenv.Postgres(t).NewDatabase(t), natsURL: testenv.SharedNATS(t), table: "public.outbox"}
	o.bypassProxies()
	o = o.plannedSibling()

	o.exec(
		`CREATE TABLE outbox (
			id bigserial PRIMARY KEY, event_id uuid UNIQUE DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text,
			aggregate_version bigint, event_type text, payload jsonb)`,
		"CREATE PUBLICATION "+o.slot+" FOR TABLE outbox",
		"SELECT pg_create_logical_replication_slot('"+o.slot+"', 'test_decoding')",
	)
	expectError(t, o.run("setup"), exitOperator, "output plugin test_decoding", "drop that slot")

	o.dropSlot()
	o.exec("SELECT pg_create_logical_replication_slot('" + o.slot + "', 'pgoutput')")
	o.insert("in the slot", 2)
	expectError(t, o.start().Program, exitOperator, "no outbox is defined", "outbox-cdc setup --slot "+o.slot)

	o.run("setup", "--backfill", "all").WaitExit(exitOK, testenv.Timeout)
	o.startStreaming()
	o.insert("later", 2)
	o.expectAll()
}

func TestPlantedSchemaRunsNoCode(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, nil)
	testenv.Exec(t, server.URL("postgres"), "CREATE ROLE planter LOGIN REPLICATION")

	// The effect of nextval survives a rollback.
	const trapSQL = `
		CREATE SCHEMA outbox_cdc;
		CREATE SEQUENCE outbox_cdc.calls;
		CREATE FUNCTION outbox_cdc.trap() RETURNS int LANGUAGE sql AS $$ SELECT nextval('outbox_cdc.calls')::int $$;`

	traps := map[string]string{
		"default": `CREATE TABLE outbox_cdc.outbox_migration (
			table_name text, version int, applied_at timestamptz, trap int DEFAULT outbox_cdc.trap())`,
		"history":    `CREATE VIEW outbox_cdc.outbox_migration AS SELECT outbox_cdc.trap()::text AS table_name, 2 AS version`,
		"definition": `CREATE VIEW outbox_cdc.outbox_definition AS SELECT outbox_cdc.trap()::text AS slot`,
		"whole outbox": migrations.Outbox("outbox_cdc", "events").Script() + `
			INSERT INTO outbox_cdc.outbox_definition
			VALUES ('outbox', 'outbox', 'outbox_cdc', 'events', 'p', 'S', '{}', '', '', '', 'a', 'payload');
			CREATE PUBLICATION p FOR TABLE outbox_cdc.events;
			CREATE FUNCTION outbox_cdc.fire() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM outbox_cdc.trap(); RETURN NULL; END $$;
			CREATE TRIGGER trap AFTER INSERT OR DELETE ON outbox_cdc.outbox_receipt EXECUTE FUNCTION outbox_cdc.fire()`,
	}

	for name, trap := range traps {
		t.Run(name, func(t *testing.T) {
			o := &outbox{tb: t, databaseURL: server.NewDatabase(t), natsURL: testenv.SharedNATS(t)}
			o.bypassProxies()

			o.exec("GRANT CREATE ON DATABASE " + testenv.DatabaseName(t, o.databaseURL) + " TO planter")
			testenv.Exec(t, testenv.WithUser(t, o.databaseURL, "planter", ""), trapSQL+trap)

			for _, command := range []string{"setup", "setup --dry-run", "setup --update --format envelope", "start --setup --http off", "migrate up"} {
				expectError(t, o.runBare(strings.Fields(command)...), exitOperator, "belongs to role planter", "--state-schema")
			}

			// These commands work with any stored definition.
			if name != "whole outbox" {
				for _, command := range []string{"check", "migrate status"} {
					o.runBare(strings.Fields(command)...).WaitExit(exitOperator, testenv.Timeout)
				}

				if o.runBare("status").Wait(testenv.Timeout) == exitOK {
					t.Error("status is green")
				}
			}

			if _, err := o.connect().Exec(t.Context(), o.expectBare("migrate", "sql")); err == nil {
				t.Error("the script of migrate sql has used the schema")
			}

			o.expectValue("false", "SELECT is_called::text FROM outbox_cdc.calls")
		})
	}
}
