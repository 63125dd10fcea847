package commands

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

func TestOnCallCommandsNeedOnlyTheURLs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.InTable("billing.events"), func(o *e2e.Outbox) {
		o.Exec(`CREATE SCHEMA billing`, `
			CREATE TABLE billing.events (
				id bigserial PRIMARY KEY, uid uuid NOT NULL UNIQUE DEFAULT gen_random_uuid(), kind text, route text,
				meta jsonb DEFAULT '{"tenant": "a"}', body text, created timestamptz NOT NULL DEFAULT now())`)

		o.Definition = []string{
			"--columns", "event_id=uid,event_type=kind,topic=route,headers=meta,payload=body,occurred_at=created",
			"--payload-type", "json", "--subject", o.Stream + ".{event_type}", "--format", "payload",
			"--publication", "chosen", "--source", "invoices",
		}
	})

	insert := func(route string) string {
		return o.Value(`INSERT INTO billing.events (kind, route, body) VALUES ('paid', nullif($1, ''), '{"n": 1}') RETURNING uid::text`, route)
	}

	// The first event can only be recovered from the table.
	o.ExpectBare("slot", "drop", "--yes")
	first := insert(o.Stream + ".routed")
	o.ExpectBare("recover")

	o.RunBare("start", "--http", "off").WaitLine(`"state":"streaming"`, testenv.Timeout)
	second := insert("")
	poison := insert("elsewhere")
	e2e.ExpectError(t, o.RunBare("wait"), e2e.ExitOperator, "dead letter", "dead-letter retry")
	e2e.ExpectError(t, o.RunBare("status"), e2e.ExitOperator, "dead letter", "dead-letter retry")
	e2e.ExpectContains(t, o.ExpectBare("dead-letter", "list"), poison, "1 open")
	o.ExpectBare("dead-letter", "discard", poison, "--yes")

	e2e.ExpectContains(t, o.ExpectBare("status", "--json"), "payload=body", "invoices")
	e2e.ExpectContains(t, o.ExpectBare("check"), "payload=body", "invoices")
	e2e.ExpectContains(t, o.ExpectBare("publication", "show"), "chosen")

	for _, command := range []string{"verify", "setup", "migrate status", "slot show", "prune --retention 7d --dry-run"} {
		o.ExpectBare(strings.Fields(command)...)
	}

	o.ExpectBare("replay", first)
	o.ExpectBare("wait")

	var got []string
	for _, m := range o.Stored() {
		got = append(got, strings.Join([]string{m.Header.Get("Outbox-Event-Id"), m.Subject, m.Header.Get("tenant"), string(m.Data)}, " "))
	}

	routed := first + " " + o.Stream + `.routed a {"n": 1}`
	if want := []string{routed, second + " " + o.Stream + `.paid a {"n": 1}`, routed}; !slices.Equal(got, want) {
		t.Errorf("the stream has %q, want %q", got, want)
	}

	o.ExpectValue("1", "SELECT count(*)::text FROM pg_replication_slots WHERE database = current_database() AND NOT temporary")
}

func TestDifferingFlagIsRefusedWithBothValues(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.DefinedWith("--format", "payload"))

	tests := []struct{ command, flag, given, stored string }{
		{"start", "--format", "envelope", "payload"},
		{"start", "--subject", "other.{event_type}", o.Stream},
		{"recover", "--columns", "event_id=aggregate_id", "event_id=event_id"},
		{"verify", "--source", "other", o.Slot},
		{"status", "--stream", "OTHER", o.Stream},
		{"check", "--table", "other", "public.outbox"},
		{"wait", "--publication", "other", o.Slot},
		{"tail", "--payload-type", "json", "''"},
		{"setup", "--format", "cloudevents", "payload"},
	}

	for _, test := range tests {
		p := o.RunBare(test.command, test.flag, test.given)
		e2e.ExpectError(t, p, e2e.ExitUsage, test.flag, "omit "+test.flag)
		e2e.ExpectContains(t, p.Stderr(), test.given, test.stored)
	}

	// Another spelling of the same definition is no difference.
	o.ExpectBare("verify", "--table", "outbox", "--format", "payload", "--columns", "event_id=event_id", "--payload-type", "text")
}

func TestSlotSelectsAmongSeveralOutboxes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	empty := &e2e.Outbox{TB: t, DatabaseURL: testenv.Postgres(t).NewDatabase(t), NATSURL: testenv.SharedNATS(t)}
	empty.BypassProxies()

	for _, command := range []string{"status", "start --http off", "verify", "recover", "dead-letter list", "slot show"} {
		e2e.ExpectError(t, empty.RunBare(strings.Fields(command)...), e2e.ExitOperator, "no outbox is defined", "outbox-cdc setup # as the owner")
	}

	a := empty.Sibling(e2e.InTable("orders"))
	b := a.Sibling(e2e.InTable("payments"))

	for _, command := range []string{"dead-letter list", "verify", "start --http off", "check"} {
		words := strings.Fields(command)

		for _, p := range []*testenv.Program{empty.RunBare(words...), a.RunBare(append(words, "--slot", "mistyped")...)} {
			e2e.ExpectError(t, p, e2e.ExitUsage, a.Slot, "--slot")
			e2e.ExpectContains(t, p.Stderr(), b.Slot)
		}
	}

	all := empty.RunBare("status")
	e2e.ExpectError(t, all, e2e.ExitFailed, "no forwarder", "outbox-cdc start")

	if lines := strings.Split(strings.TrimSpace(all.Stdout()), "\n"); len(lines) != 2 {
		t.Errorf("got %q, want one line per outbox", lines)
	}

	// One has a backlog, and the other needs an operator.
	a.Insert("waiting", 1)
	b.DropSlot()

	p := empty.RunBare("status", "--json")
	e2e.ExpectError(t, p, e2e.ExitOperator, b.Slot, "outbox-cdc start --slot "+b.Slot)

	var list struct{ Outboxes []e2e.StatusReport }
	if err := json.Unmarshal([]byte(p.Stdout()), &list); err != nil || len(list.Outboxes) != 2 {
		t.Errorf("got %s and error %v, want two outboxes", p.Stdout(), err)
	}
}

func TestSubjectChangesExactlyOnceUnderLoad(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(func(cfg *jetstream.StreamConfig) {
		e2e.ShortWindow(cfg)
		cfg.Subjects = append(cfg.Subjects, "new"+o.Stream+".>")
	})

	// An assertion applies only to the start.
	leader := o.StartStreaming("--subject", o.Stream+".{aggregate_type}.{event_type}")
	standby := o.StartStandby()

	load := o.StartLoad(2)
	load.WaitWritten(200)
	o.WaitStored(1)

	o.ExpectBare("setup", "--update", "--subject", "new"+o.Stream+".{event_type}")
	leader.WaitLog("a setting of the outbox has changed")
	load.WaitWritten(200)

	// Either process may lead by now, and the other may not have looked at the definition yet.
	leader.Kill()
	load.WaitWritten(200)
	load.End()

	o.ExpectCommitOrder()
	standby.WaitLog("a setting of the outbox has changed")

	var prefixes []string
	for _, m := range o.Published() {
		prefix, _, _ := strings.Cut(m.Subject, ".")
		prefixes = append(prefixes, prefix)
	}

	if got, want := slices.Compact(prefixes), []string{o.Stream, "new" + o.Stream}; !slices.Equal(got, want) {
		t.Errorf("the subjects begin with %q, want %q", got, want)
	}
}

func TestUpdateRefusesWhatWouldBeAnotherOutbox(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.DefinedWith("--format", "payload"))

	const definitionSQL = "SELECT d::text FROM outbox_cdc.outbox_definition d"
	before := o.Value(definitionSQL)

	for _, change := range []string{"--table other", "--columns event_id=id", "--source other", "--stream OTHER", "--publication other"} {
		e2e.ExpectError(t, o.RunBare(strings.Fields("setup --update "+change)...), e2e.ExitUsage, "cannot be changed", "to replace outbox")
	}

	e2e.ExpectError(t, o.RunBare("setup", "--update", "--subject", "other.{event_type}"), e2e.ExitOperator, "does not cover", "nats stream edit")
	e2e.ExpectError(t, o.RunBare("setup", "--update", "--columns", "topic=missing"), e2e.ExitOperator, "missing", "topic=COLUMN")
	e2e.ExpectError(t, o.RunBare("setup", "--update", "--subject", "{event_type}.x"), e2e.ExitOperator, "placeholder", "--stream-subjects")

	o.Insert("backlog", 1)
	o.Exec("ALTER TABLE outbox ADD COLUMN tenant text")
	e2e.ExpectError(t, o.RunBare("setup", "--update", "--columns", "tenant=tenant"), e2e.ExitOperator, "without column tenant", "outbox-cdc wait")

	e2e.ExpectContains(t, o.ExpectBare("setup", "--update", "--format", "envelope", "--dry-run"), "UPDATE")
	o.ExpectValue(before, definitionSQL)

	// The settings that are not given stay.
	o.ExpectBare("setup", "--update", "--subject", o.Stream+".all")
	o.ExpectBare("check", "--subject", o.Stream+".all", "--format", "payload")
}

func TestAdministratorsObjectsAreAdopted(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := &e2e.Outbox{TB: t, DatabaseURL: testenv.Postgres(t).NewDatabase(t), NATSURL: testenv.SharedNATS(t), Table: "public.outbox"}
	o.BypassProxies()
	o = o.PlannedSibling()

	o.Exec(
		`CREATE TABLE outbox (
			id bigserial PRIMARY KEY, event_id uuid UNIQUE DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text,
			aggregate_version bigint, event_type text, payload jsonb)`,
		"CREATE PUBLICATION "+o.Slot+" FOR TABLE outbox",
		"SELECT pg_create_logical_replication_slot('"+o.Slot+"', 'test_decoding')",
	)
	e2e.ExpectError(t, o.Run("setup"), e2e.ExitOperator, "output plugin test_decoding", "drop that slot")

	o.DropSlot()
	o.Exec("SELECT pg_create_logical_replication_slot('" + o.Slot + "', 'pgoutput')")
	o.Insert("in the slot", 2)
	e2e.ExpectError(t, o.Start().Program, e2e.ExitOperator, "no outbox is defined", "outbox-cdc setup --slot "+o.Slot)

	o.Run("setup", "--backfill", "all").WaitExit(e2e.ExitOK, testenv.Timeout)
	o.StartStreaming()
	o.Insert("later", 2)
	o.ExpectAll()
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
			o := &e2e.Outbox{TB: t, DatabaseURL: server.NewDatabase(t), NATSURL: testenv.SharedNATS(t)}
			o.BypassProxies()

			o.Exec("GRANT CREATE ON DATABASE " + testenv.DatabaseName(t, o.DatabaseURL) + " TO planter")
			testenv.Exec(t, testenv.WithUser(t, o.DatabaseURL, "planter", ""), trapSQL+trap)

			for _, command := range []string{"setup", "setup --dry-run", "setup --update --format envelope", "start --setup --http off", "migrate up"} {
				e2e.ExpectError(t, o.RunBare(strings.Fields(command)...), e2e.ExitOperator, "belongs to role planter", "--state-schema")
			}

			// These commands work with any stored definition.
			if name != "whole outbox" {
				for _, command := range []string{"check", "migrate status"} {
					o.RunBare(strings.Fields(command)...).WaitExit(e2e.ExitOperator, testenv.Timeout)
				}

				if o.RunBare("status").Wait(testenv.Timeout) == e2e.ExitOK {
					t.Error("status is green")
				}
			}

			if _, err := o.Connect().Exec(t.Context(), o.ExpectBare("migrate", "sql")); err == nil {
				t.Error("the script of migrate sql has used the schema")
			}

			o.ExpectValue("false", "SELECT is_called::text FROM outbox_cdc.calls")
		})
	}
}
