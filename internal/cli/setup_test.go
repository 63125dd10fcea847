package cli_test

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestSetupIsSafeToRepeat(t *testing.T) {
	t.Parallel()
	b := newBox(t)
	for _, want := range []string{"created", "exists"} {
		stdout, _ := b.run(t, 0, "setup", "--json")
		actions, _ := document(t, stdout)["actions"].([]any)
		if len(actions) != 4 || strings.Count(stdout, `"result": "`+want+`"`) != 4 {
			t.Errorf("want 4 parts, all %s: %s", want, stdout)
		}
	}
}

func TestDryRunPrintsSQLThatPsqlRuns(t *testing.T) {
	t.Parallel()
	b := newBox(t)
	script, _ := b.run(t, 0, "setup", "--dry-run")
	if got := testenv.Query(t, b["DATABASE_URL"], "SELECT relname::text FROM pg_class WHERE relname = 'outbox'"); len(got) > 0 {
		t.Fatal("the dry run created the table")
	}
	role := testenv.UniqueName("role")
	psql := exec.CommandContext(t.Context(), "psql", "-X", "-v", "ON_ERROR_STOP=1", b["DATABASE_URL"])
	psql.Stdin = strings.NewReader(strings.NewReplacer("outbox_cdc LOGIN", role+" LOGIN", " TO outbox_cdc;", " TO "+role+";").Replace(script))
	if out, err := psql.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	defer testenv.Exec(t, b["DATABASE_URL"], "DROP OWNED BY "+role, "DROP ROLE "+role)
	stdout, _ := b.run(t, 0, "setup", "--no-stream")
	if strings.Count(stdout, ": exists\n") != 3 {
		t.Errorf("setup after the script: %s", stdout)
	}
}

func TestSetupChangesNothingThatDiffers(t *testing.T) {
	t.Parallel()
	b := newBox(t)
	testenv.Exec(t, b["DATABASE_URL"], "CREATE TABLE other (id int)", "CREATE PUBLICATION "+b["OUTBOX_CDC_SLOT"]+" FOR TABLE other")
	_, stderr := b.run(t, 3, "setup")
	if !strings.Contains(stderr, "\nhint: ") {
		t.Errorf("no hint: %s", stderr)
	}
	if got := testenv.Query(t, b["DATABASE_URL"], "SELECT tablename::text FROM pg_publication_tables"); len(got) != 1 || got[0] != "other" {
		t.Errorf("the publication has %q", got)
	}
}

func TestSlotAndPublicationCanBeReplaced(t *testing.T) {
	t.Parallel()
	b := newBox(t)
	b.run(t, 3, "slot", "show")
	b.run(t, 0, "setup")
	for _, args := range []string{
		"slot drop --yes", "publication drop --yes", "publication create", "publication create", "publication show", "slot create",
		"slot create", "slot show --json",
	} {
		b.run(t, 0, strings.Fields(args)...)
	}
	stdout, _ := b.run(t, 0, "status", "--json")
	if state := document(t, stdout)["state"]; state != "stopped" {
		t.Errorf("state is %v", state)
	}
}
