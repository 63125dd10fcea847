package cli_test

import (
	"os/exec"
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestSetupIsSafeToRepeat(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)

	for _, want := range []string{"created", "exists"} {
		stdout, _ := env.run(t, 0, "setup", "--json")

		actions, _ := parseJSON(t, stdout)["actions"].([]any)
		if len(actions) != 5 || strings.Count(stdout, `"result": "`+want+`"`) != 5 {
			t.Errorf("want 5 parts, all %s: %s", want, stdout)
		}
	}
}

func TestDryRunPrintsSQLThatPsqlRuns(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)

	script, _ := env.run(t, 0, "setup", "--dry-run")
	if got := env.query(t, "SELECT relname::text FROM pg_class WHERE relname = 'outbox'"); len(got) > 0 {
		t.Fatal("the dry run created the table")
	}

	// Roles belong to the server, which other tests share.
	role := testenv.UniqueName("role")
	script = strings.ReplaceAll(script, "outbox_cdc LOGIN", role+" LOGIN")
	script = strings.ReplaceAll(script, " TO outbox_cdc;", " TO "+role+";")

	psql := exec.CommandContext(t.Context(), "psql", "-X", "-v", "ON_ERROR_STOP=1", env["DATABASE_URL"])
	psql.Stdin = strings.NewReader(script)

	if out, err := psql.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	defer env.exec(t, "DROP OWNED BY "+role, "DROP ROLE "+role)

	stdout, _ := env.run(t, 0, "setup", "--no-stream")
	if strings.Count(stdout, ": exists\n") != 4 {
		t.Errorf("setup after the script: %s", stdout)
	}
}

func TestSetupChangesNothingThatDiffers(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.exec(t, "CREATE TABLE other (id int)", "CREATE PUBLICATION "+env["OUTBOX_CDC_SLOT"]+" FOR TABLE other")

	_, stderr := env.run(t, 3, "setup")
	expectContains(t, stderr, "\nhint: ")

	if got := env.query(t, "SELECT tablename::text FROM pg_publication_tables"); !slices.Equal(got, []string{"other"}) {
		t.Errorf("the publication has %q", got)
	}
}

func TestPlainPublicationOfTheTableIsEnough(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env["OUTBOX_CDC_PUBLICATION"] = "outbox"
	env.run(t, 0, "migrate", "up")
	env.exec(t, "CREATE PUBLICATION outbox FOR TABLE outbox")

	env.run(t, 0, "setup")
	env.exec(t, "SELECT outbox_append('order', '1', 'Placed')")
	env.run(t, 0, "check")

	env.start(t, "start", "--http", "off")
	env.run(t, 0, "wait")

	if got := testenv.DumpHeaders(t, env["NATS_URL"], env.stream()); len(got) != 1 {
		t.Errorf("the stream has %d messages, want 1", len(got))
	}
}

func TestSlotAndPublicationCanBeReplaced(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.run(t, 3, "slot", "show")
	env.run(t, 0, "setup")

	env.run(t, 0, "slot", "drop", "--yes")
	env.run(t, 0, "publication", "drop", "--yes")

	for _, object := range []string{"publication", "slot"} {
		for _, want := range []string{"created", "exists"} {
			stdout, _ := env.run(t, 0, object, "create")
			expectContains(t, stdout, want)
		}

		env.run(t, 0, object, "show")
		env.run(t, 0, object, "show", "--json")
	}

	stdout, _ := env.run(t, 1, "status", "--json")
	expectContains(t, stdout, `"code": "no-forwarder"`)
}

func TestPublicationNameIsLimitedInBytes(t *testing.T) {
	t.Parallel()

	longest := strings.Repeat("é", 31) + "s"

	environment{}.run(t, 0, "migrate", "sql", "--publication", longest)
	environment{}.run(t, 2, "migrate", "sql", "--publication", longest+"s")
}

func TestUpdateIsSuggestedOnlyForChangeableSettings(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.run(t, 0, "setup")

	for _, flag := range []string{"--publication=other", "--stream=OTHER", "--source=other", "--table=other", "--format=payload"} {
		_, stderr := env.run(t, 2, "start", "--http", "off", flag)
		code, _, _ := env.try(t, "setup", "--update", "--dry-run", flag)

		if isSuggested := strings.Contains(stderr, "setup --update"); isSuggested != (code == 0) {
			t.Errorf("setup --update %s exits with %d, but start says: %s", flag, code, stderr)
		}
	}
}
