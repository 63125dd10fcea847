package cli_test

import (
	"regexp"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// protectNewTablesSQL enables row-level security on each new table in the schema public, as Supabase offers to do.
const protectNewTablesSQL = `
	CREATE FUNCTION protect() RETURNS event_trigger LANGUAGE plpgsql AS $$
	DECLARE
		name text;
	BEGIN
		FOR name IN SELECT object_identity FROM pg_event_trigger_ddl_commands() WHERE object_type = 'table' AND schema_name = 'public' LOOP
			EXECUTE format('ALTER TABLE %s ENABLE ROW LEVEL SECURITY', name);
		END LOOP;
	END $$;
	CREATE EVENT TRIGGER protect ON ddl_command_end WHEN TAG IN ('CREATE TABLE') EXECUTE FUNCTION protect()`

func TestWriterBlockedByRowSecurityIsNamed(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	role := testenv.UniqueName("app")
	warning := "keeps role " + role + " from inserting"

	env.exec(t, protectNewTablesSQL)

	// The role has the privilege through a group, and gets a policy of its own.
	env.exec(t, "CREATE ROLE "+role+"_group; CREATE ROLE "+role+" LOGIN IN ROLE "+role+"_group")
	env.exec(t, "ALTER DEFAULT PRIVILEGES GRANT INSERT ON TABLES TO "+role+"_group")

	_, stderr := env.run(t, 0, "setup")
	expectContains(t, stderr, warning)

	stdout, _ := env.run(t, 0, "check")
	expectContains(t, stdout, warning)

	env.exec(t, regexp.MustCompile("CREATE POLICY .*;").FindString(stderr))
	testenv.Exec(t, testenv.WithUser(t, env["DATABASE_URL"], role, ""), "SELECT outbox_append('order', '1', 'Placed')")

	if stdout, _ := env.run(t, 0, "check"); strings.Contains(stdout, "keeps role "+role) {
		t.Errorf("a warning remains in spite of the policy:\n%s", stdout)
	}
}

func TestSetupSaysHowToKeepTheBackupWorking(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	role := testenv.UniqueName("backup")
	env.exec(t, "CREATE ROLE "+role+" LOGIN")

	dump := func() error {
		return testenv.Postgres(t).Command(t.Context(), "pg_dump", testenv.WithUser(t, env["DATABASE_URL"], role, "")).Run()
	}

	stdout, _ := env.run(t, 0, "setup")
	if dump() == nil {
		t.Fatal("the role can read the new schema without a grant")
	}

	grant := regexp.MustCompile(`backups: .*(GRANT .*;)`).FindStringSubmatch(stdout)
	if grant == nil {
		t.Fatalf("setup does not mention backups:\n%s", stdout)
	}

	env.exec(t, strings.ReplaceAll(grant[1], "ROLE", role))
	if err := dump(); err != nil {
		t.Errorf("pg_dump fails in spite of the grant: %v", err)
	}

	if stdout, _ := env.run(t, 0, "setup"); strings.Contains(stdout, "backups") {
		t.Errorf("a repeated setup mentions backups again:\n%s", stdout)
	}
}
