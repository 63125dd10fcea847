package provision_test

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/provision"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

// outbox is a database in which setup has run, with slot and publication of one unique name.
type outbox struct {
	url  string
	opts provision.Options
}

func newOutbox(t *testing.T) outbox {
	t.Helper()
	return newOutboxOn(t, testenv.Postgres(t))
}

func newOutboxOn(t *testing.T, server *testenv.Cluster) outbox {
	t.Helper()
	name := testenv.UniqueName("outbox")
	o := outbox{url: server.NewDatabase(t), opts: provision.Options{
		Outbox: config.Outbox{
			Slot: name, Publication: name, Table: decode.TableName{Schema: "public", Name: "outbox"},
			Columns: decode.Mapping{}, Subject: "outbox.{aggregate_type}.{event_type}", Source: name,
		},
		NoStream: true, Failover: true, SlotTimeout: testenv.Deadline,
	}}
	if err := o.setup(t); err != nil {
		t.Fatal(err)
	}
	return o
}

// exec runs statements in which {slot} stands for the name of slot and publication.
func (o outbox) exec(t *testing.T, statements ...string) {
	t.Helper()
	for _, sql := range statements {
		testenv.Exec(t, o.url, strings.ReplaceAll(sql, "{slot}", o.opts.Slot))
	}
}

func (o outbox) connect(t *testing.T) *pgx.Conn {
	t.Helper()
	conn, err := pg.Connect(testenv.Context(t, testenv.Deadline), pg.Config{URL: o.url}, "test")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close(t.Context()) })
	return conn
}

func (o outbox) setup(t *testing.T) error {
	t.Helper()
	ctx := testenv.Context(t, testenv.Deadline)
	plan, err := provision.MakePlan(ctx, o.connect(t), nil, o.opts)
	if err != nil {
		t.Fatal(err)
	}
	return plan.Apply(ctx, func(provision.Action) {})
}

func codeOf(err error) string {
	var known *fault.Error
	if errors.As(err, &known) {
		return string(known.Code)
	}
	return ""
}

func TestWhatSetupCreatesHasNoFindings(t *testing.T) {
	o := newOutbox(t)
	findings, err := provision.Preflight(testenv.Context(t, testenv.Deadline), o.connect(t), o.opts.Outbox)
	if err != nil || len(findings) > 0 {
		t.Errorf("%+v, %v", findings, err)
	}
	if err := o.setup(t); err != nil {
		t.Errorf("a second setup: %v", err)
	}
}

func TestATableWithoutSchemaMeansWhatItMeansInPsql(t *testing.T) {
	o := outbox{url: testenv.Postgres(t).NewDatabase(t)}
	o.exec(t, "CREATE SCHEMA tenant", "CREATE TABLE tenant.outbox ()", "CREATE TABLE public.outbox ()", "CREATE TABLE public.other ()",
		"ALTER DATABASE "+testenv.DatabaseName(t, o.url)+" SET search_path = tenant, public")
	for name, schema := range map[string]string{"outbox": "tenant", "other": "public", "new": "tenant"} {
		table, err := provision.ResolveTable(testenv.Context(t, testenv.Deadline), o.connect(t), decode.TableName{Name: name})
		if want := (decode.TableName{Schema: schema, Name: name}); err != nil || table != want {
			t.Errorf("%s: %s, %v; want %s", name, table, err, want)
		}
	}
}

func TestEachFindingNamesItsFix(t *testing.T) {
	const newSlot, newTable = "SELECT pg_drop_replication_slot('{slot}')", "DROP TABLE outbox"
	for _, tc := range []struct {
		code  string
		spoil []string
		names func(*config.Outbox)
		fix   string
		since int // the first PostgreSQL that has it
	}{
		{code: "table-missing", spoil: []string{newTable}, fix: "outbox-cdc setup"},
		{code: "table-kind", spoil: []string{newTable, "CREATE VIEW outbox AS SELECT 1"}},
		{code: "table-unlogged", spoil: []string{"DROP PUBLICATION {slot}", "ALTER TABLE outbox SET UNLOGGED"},
			fix: "ALTER TABLE public.outbox SET LOGGED"},
		{code: "table-inherited", spoil: []string{"CREATE TABLE child () INHERITS (outbox)"}, fix: "NO INHERIT public.outbox"},
		{code: "table-column", spoil: []string{"ALTER TABLE outbox RENAME event_id TO key"}, fix: "--columns event_id=COLUMN"},
		{code: "table-column", names: func(n *config.Outbox) { n.Columns = mapping(t, `topic="user"`) }, fix: "--columns topic=COLUMN"},
		{code: "table-column-type", spoil: []string{"ALTER TABLE outbox ALTER payload TYPE oid USING 1"},
			fix: "ALTER TABLE public.outbox ALTER COLUMN payload TYPE text"},
		{code: "table-replay-column", spoil: []string{"ALTER TABLE outbox ADD tenant varchar(9)"},
			names: func(n *config.Outbox) { n.Columns = mapping(t, "tenant=tenant") },
			fix:   "ALTER TABLE public.outbox_replay ADD COLUMN tenant character varying(9)"},
		{code: "table-column-type", spoil: []string{"ALTER TABLE outbox ALTER headers TYPE int USING 1"}, fix: "headers TYPE text"},
		{code: "table-shadowed", spoil: []string{"CREATE SCHEMA postgres CREATE TABLE outbox ()"}, fix: "--table postgres.outbox"},
		{code: "slot-failover", spoil: []string{newSlot, "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"},
			fix: "outbox-cdc recover", since: 17},
		{code: "publication-columns", fix: "--columns payload=", since: 18,
			spoil: []string{"ALTER TABLE outbox DROP payload, ADD payload text GENERATED ALWAYS AS (aggregate_type) VIRTUAL"}},
		{code: "publication-missing", spoil: []string{"DROP PUBLICATION {slot}"}, fix: "outbox-cdc setup"},
		{code: "publication-table", spoil: []string{"ALTER PUBLICATION {slot} DROP TABLE outbox"},
			fix: "ALTER PUBLICATION {slot} ADD TABLE public.outbox"},
		{code: "publication-replay", spoil: []string{"ALTER PUBLICATION {slot} DROP TABLE outbox_replay"},
			fix: "ALTER PUBLICATION {slot} ADD TABLE public.outbox_replay"},
		{code: "publication-publish", spoil: []string{"ALTER PUBLICATION {slot} SET (publish = 'update')"},
			fix: "ALTER PUBLICATION {slot} SET (publish = 'insert')"},
		{code: "publication-columns", spoil: []string{"ALTER PUBLICATION {slot} SET TABLE outbox (id, event_id), outbox_replay"},
			fix: "SET TABLE public.outbox", since: 15},
		{code: "publication-columns",
			spoil: []string{"ALTER TABLE outbox DROP payload, ADD payload text GENERATED ALWAYS AS (aggregate_type) STORED"}, fix: "ALTER"},
		{code: "slot-missing", spoil: []string{newSlot}, fix: "outbox-cdc recover"},
		{code: "slot-foreign", spoil: []string{newSlot, "SELECT pg_create_logical_replication_slot('{slot}', 'test_decoding')"}},
		{code: "slot-foreign", spoil: []string{newSlot, "SELECT pg_create_physical_replication_slot('{slot}')"}},
		{code: "slot-two-phase", spoil: []string{newSlot,
			"SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput', false, true)"}, fix: "outbox-cdc recover"},
		{code: "dead-letter-table", spoil: []string{"DROP TABLE outbox_dead_letter"}, fix: "outbox-cdc migrate up"},
	} {
		if testenv.Postgres(t).Major() < tc.since {
			continue
		}
		o := newOutbox(t)
		o.exec(t, tc.spoil...)
		if tc.names != nil {
			tc.names(&o.opts.Outbox)
		}
		findings, err := provision.Preflight(testenv.Context(t, testenv.Deadline), o.connect(t), o.opts.Outbox)
		i := slices.IndexFunc(findings, func(f provision.Finding) bool { return string(f.Code) == tc.code })
		if err != nil || i < 0 {
			t.Errorf("%s: %+v, %v", tc.code, findings, err)
		} else if fix := strings.ReplaceAll(tc.fix, "{slot}", o.opts.Slot); !strings.Contains(findings[i].Fix, fix) {
			t.Errorf("%s: fix %q, want %q", tc.code, findings[i].Fix, fix)
		}
	}
}

func TestPartitionsArePublishedThroughTheirRootOrByName(t *testing.T) {
	for _, root := range []string{"true", "false"} {
		o := newOutbox(t)
		o.exec(t, "DROP TABLE outbox",
			"CREATE TABLE outbox (event_id uuid, aggregate_type text, event_type text, payload jsonb, at date) PARTITION BY RANGE (at)",
			"CREATE TABLE outbox_1 PARTITION OF outbox DEFAULT", "ALTER PUBLICATION {slot} ADD TABLE outbox",
			"ALTER PUBLICATION {slot} SET (publish_via_partition_root = "+root+")")
		findings, err := provision.Preflight(testenv.Context(t, testenv.Deadline), o.connect(t), o.opts.Outbox)
		if err != nil || findings.Fault() != nil || findings.Has("publication-root") != (root == "false") {
			t.Errorf("via root %s: %+v, %v", root, findings, err)
		}
	}
}

func TestSetupNamesTheTransactionThatItsSlotWaitsFor(t *testing.T) {
	o := newOutbox(t)
	o.exec(t, "SELECT pg_drop_replication_slot('{slot}')")
	ctx := testenv.Context(t, testenv.Deadline)
	writer := testenv.Connect(t, o.url)
	if _, err := writer.Exec(ctx, "BEGIN; INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 'x')"); err != nil {
		t.Fatal(err)
	}
	o.opts.SlotTimeout = 300 * time.Millisecond
	err := o.setup(t)
	pid := fmt.Sprint(writer.PgConn().PID())
	var known *fault.Error
	if !errors.As(err, &known) || known.Class != fault.Transient || !strings.Contains(known.Hint, pid) {
		t.Errorf("%v", err)
	}
	if left := testenv.Query(t, o.url, "SELECT count(*) FROM pg_replication_slots WHERE slot_name = $1", o.opts.Slot)[0]; left != "0" {
		t.Errorf("%s slots are left", left)
	}
}

func mapping(t *testing.T, text string) decode.Mapping {
	t.Helper()
	m, err := config.ParseMapping(text)
	if err != nil {
		t.Fatal(err)
	}
	return m
}

func TestFixOfAGeneratedColumnWorks(t *testing.T) {
	o := newOutbox(t)
	o.exec(t, "ALTER TABLE outbox DROP event_type, ADD event_type text GENERATED ALWAYS AS (aggregate_type) STORED")
	refusal := o.setup(t)
	if codeOf(refusal) != "publication-columns" {
		t.Fatal(refusal)
	}
	o.exec(t, fault.Classify(refusal).Hint)
	if err := o.setup(t); err != nil {
		t.Error(err)
	}
}
