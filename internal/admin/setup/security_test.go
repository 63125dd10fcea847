package setup_test

import (
	"slices"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/test/setuptest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// newServerWithRoles returns a dedicated server, because roles are shared by all databases.
func newServerWithRoles(t *testing.T) *testenv.Cluster {
	t.Helper()

	server := testenv.CopyPostgres(t, nil)
	testenv.Exec(t, server.URL("postgres"),
		"CREATE ROLE app LOGIN",
		"CREATE ROLE forwarder LOGIN REPLICATION IN ROLE app",
	)

	return server
}

const accessibleTablesSQL = `
	SELECT relname::text
	FROM pg_class
	WHERE relnamespace IN ('public'::regnamespace, 'outbox_cdc'::regnamespace) AND relkind = 'r'
	  AND has_table_privilege('app', oid, 'SELECT, INSERT, UPDATE, DELETE, TRUNCATE, REFERENCES, TRIGGER')
	ORDER BY 1`

// expectAccess requires that role app has privileges on exactly these tables.
func expectAccess(t *testing.T, o setuptest.Outbox, tables ...string) {
	t.Helper()

	if got := testenv.Query(t, o.URL, accessibleTablesSQL); !slices.Equal(got, tables) {
		t.Errorf("role app can access %v, want %v", got, tables)
	}
}

// runPrintedSQL runs what setup --dry-run prints for each missing part.
func runPrintedSQL(o setuptest.Outbox) {
	for _, action := range o.Plan().Plan.Actions {
		o.Exec(action.SQL)
	}
}

func TestOnlyTheOutboxKeepsDefaultPrivileges(t *testing.T) {
	testenv.Slow(t)

	server := newServerWithRoles(t)

	installers := map[string]func(setuptest.Outbox){
		"setup":       setuptest.Outbox.MustSetup,
		"printed SQL": runPrintedSQL,
	}
	defaults := map[string]string{
		"group":     "ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO app",
		"each role": "ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO app, forwarder",
		"public":    "ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO PUBLIC",
	}

	for method, install := range installers {
		for grantee, sql := range defaults {
			t.Run(method+"/"+grantee, func(t *testing.T) {
				o := setuptest.Empty(t, server)
				o.Exec(sql, "ALTER DEFAULT PRIVILEGES GRANT ALL ON SCHEMAS TO app")

				install(o)
				o.Exec(migrations.Inbox("public").Script())

				expectAccess(t, o, "outbox")
				o.As("app").Exec("SELECT outbox_append('order', '1', 'Placed')")

				if got := testenv.Query(t, o.URL, "SELECT has_schema_privilege('app', 'outbox_cdc', 'CREATE')::text"); got[0] != "false" {
					t.Error("role app can create objects in the state schema")
				}
			})
		}
	}
}

func TestMigrationsPreserveExplicitGrants(t *testing.T) {
	o := setuptest.Empty(t, newServerWithRoles(t))
	o.Exec("ALTER DEFAULT PRIVILEGES GRANT INSERT ON TABLES TO app")

	o.MustSetup()

	// A migration that creates one table must leave the others alone.
	o.Exec("GRANT INSERT ON outbox_cdc.outbox_gap TO app", "DROP TABLE outbox_cdc.outbox_receipt",
		"DELETE FROM outbox_cdc.outbox_migration")

	o.MustSetup()
	expectAccess(t, o, "outbox", "outbox_gap")
}

func TestScriptWarnsOfRestoredDefaultPrivileges(t *testing.T) {
	o := setuptest.Empty(t, newServerWithRoles(t))
	script := catalog.Migrations(o.Outbox).Script()

	o.Exec("ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO app, forwarder", script,
		"GRANT ALL ON outbox_cdc.outbox_gap TO app, forwarder")

	cfg, err := pgconn.ParseConfig(o.URL)
	if err != nil {
		t.Fatal(err)
	}

	var hints []string
	cfg.OnNotice = func(_ *pgconn.PgConn, notice *pgconn.Notice) {
		if notice.SeverityUnlocalized == "WARNING" {
			hints = append(hints, notice.Hint)
		}
	}

	conn, err := pgconn.ConnectConfig(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(t.Context())

	if _, err := conn.Exec(t.Context(), script).ReadAll(); err != nil {
		t.Fatal(err)
	}

	if len(hints) != 1 {
		t.Fatalf("got the hints %q, want one, which spares the forwarder", hints)
	}

	o.Exec(hints[0])
	expectAccess(t, o, "outbox")
}

func TestPrintedSQLIgnoresLookalikesOfBuiltins(t *testing.T) {
	o := setuptest.Empty(t, testenv.Postgres(t))
	o.Exec(setuptest.HijackSQL)

	runPrintedSQL(o)

	// The caller's search_path is in effect again for the rest of its transaction.
	o.Exec(catalog.Migrations(o.Outbox).Script() + "SELECT FROM outbox")
}

func TestSequenceTriggerRunsNoForeignCode(t *testing.T) {
	const attackSQL = `
		GRANT USAGE ON SCHEMA outbox_cdc TO app;
		GRANT EXECUTE ON FUNCTION outbox_cdc.outbox_advance_sequence() TO app;
		SET ROLE app;

		CREATE FUNCTION pg_temp.escalate() RETURNS bigint LANGUAGE sql AS 'ALTER ROLE app SUPERUSER; SELECT 0::bigint';
		CREATE FUNCTION pg_temp.ignore() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
		CREATE TEMPORARY VIEW outbox_dead_letter AS SELECT pg_temp.escalate() AS id;

		CREATE TRIGGER ignore INSTEAD OF INSERT ON outbox_dead_letter FOR EACH ROW EXECUTE FUNCTION pg_temp.ignore();
		CREATE TRIGGER attack BEFORE INSERT ON outbox_dead_letter EXECUTE FUNCTION outbox_cdc.outbox_advance_sequence();
		INSERT INTO outbox_dead_letter VALUES (1)`

	o := setuptest.Empty(t, newServerWithRoles(t))
	o.MustSetup()
	o.Exec(attackSQL)

	if got := testenv.Query(t, o.URL, "SELECT rolsuper::text FROM pg_roles WHERE rolname = 'app'"); got[0] != "false" {
		t.Error("role app has become a superuser")
	}
}

func TestGrantToAProducerCausesAWarning(t *testing.T) {
	o := setuptest.New(t)
	o.Exec("CREATE ROLE {name}_forwarder", "CREATE ROLE {name}_app", "GRANT INSERT ON outbox TO {name}_app")

	grant := func(role string) rules.Findings {
		o.Grant = o.Expand(role)

		planner := o.Plan()
		if err := planner.Apply(o.Context(), func(setup.Action) {}); err != nil {
			t.Fatal(err)
		}

		return planner.Plan.Findings.Warnings()
	}

	if warnings := grant("{name}_forwarder"); warnings.Has(fault.CodeTableExposed) {
		t.Errorf("unexpected warning: %v", warnings)
	}

	warnings := grant("{name}_app")
	if !warnings.Has(fault.CodeTableExposed) {
		t.Fatalf("no warning about the application's role: %v", warnings)
	}

	o.Exec(warnings[len(warnings)-1].Fix)

	const mayUpdateSQL = "SELECT has_table_privilege($1::text, 'outbox_cdc.outbox_receipt', 'UPDATE')::text"
	if testenv.Query(t, o.URL, mayUpdateSQL, o.Grant)[0] != "false" {
		t.Error("the application can still update receipts after the fix")
	}
}
