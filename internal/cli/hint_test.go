package cli_test

import (
	"cmp"
	"fmt"
	"maps"
	"os/exec"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// hintOf returns the hint of the error that a command ended with.
func hintOf(t *testing.T, stderr string) string {
	t.Helper()

	lines := strings.Split(strings.TrimSpace(stderr), "\n")

	hint, ok := strings.CutPrefix(lines[len(lines)-1], "hint: ")
	if !ok {
		t.Fatalf("no hint in %q", stderr)
	}

	return hint
}

// follow pastes a hint into a shell, or into an SQL session of the same role. A statement that
// names another role runs as admin.
func (env environment) follow(t *testing.T, hint string, admin environment) {
	t.Helper()

	if !strings.HasPrefix(hint, "outbox-cdc ") {
		if strings.Contains(hint, "; -- as ") {
			env = admin
		}

		env.exec(t, hint)

		return
	}

	script := fmt.Sprintf("%q%s", testenv.Binary(t), strings.TrimPrefix(hint, "outbox-cdc"))

	shell := exec.CommandContext(testenv.Context(t, testenv.Timeout), "sh", "-c", script)
	shell.Env = append(testenv.CleanEnv(), env.entries()...)

	if out, err := shell.CombinedOutput(); err != nil {
		t.Fatalf("%s: %v\n%s", hint, err, out)
	}
}

// The environment has only the two URLs, so a hinted command has to name the outbox.
func TestFollowingAHintResolvesTheFailure(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const (
		table    = `"My Events"`
		grantAll = "GRANT USAGE ON SCHEMA outbox_cdc TO {name}; GRANT ALL ON ALL TABLES IN SCHEMA public, outbox_cdc TO {name}"
	)

	tests := []struct {
		name string

		// The statements run as a superuser, after a setup unless the database is to stay empty.
		// {name} is the name of the slot, the publication and the role.
		empty bool
		sql   []string

		// The command runs as a role that owns nothing if unprivileged is set.
		unprivileged bool
		command      string

		want string

		// retryFlags are those that the hint says to repeat the command with.
		retryFlags string
	}{
		{name: "nothing set up", empty: true, command: "check", want: "outbox-cdc setup"},
		{name: "slot dropped", sql: []string{"SELECT pg_drop_replication_slot('{name}')"}, command: "verify", want: "outbox-cdc recover"},
		{name: "unlogged table", sql: []string{"ALTER PUBLICATION {name} DROP TABLE " + table, "ALTER TABLE " + table + " SET UNLOGGED"}, command: "check", want: "SET LOGGED"},
		{name: "own publication", sql: []string{"ALTER PUBLICATION {name} SET (publish = 'delete')"}, command: "check", want: "SET (publish = 'insert')"},
		{
			name:       "publication of all tables",
			empty:      true,
			sql:        []string{"CREATE TABLE other (id int)", "CREATE PUBLICATION {name} FOR ALL TABLES WITH (publish = 'update')"},
			command:    "setup",
			want:       "--publication {name}_events",
			retryFlags: "--publication={name}_events",
		},
		{
			name:       "publication of other tables",
			empty:      true,
			sql:        []string{"CREATE TABLE other (id int)", "CREATE PUBLICATION {name} FOR TABLE other"},
			command:    "setup",
			want:       "--publication {name}_events",
			retryFlags: "--publication={name}_events",
		},
		{
			name:         "privilege revoked",
			sql:          []string{grantAll, "REVOKE INSERT ON outbox_cdc.outbox_receipt FROM {name}", "ALTER ROLE {name} REPLICATION"},
			unprivileged: true,
			command:      "check",
			want:         "GRANT SELECT, INSERT",
		},
		{
			name:         "no access to the state schema",
			sql:          []string{grantAll, "REVOKE ALL ON SCHEMA outbox_cdc FROM {name}", "ALTER ROLE {name} REPLICATION"},
			unprivileged: true,
			command:      "check",
			want:         "GRANT USAGE ON SCHEMA outbox_cdc",
		},
	}

	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			name := testenv.UniqueName("hint")
			expand := strings.NewReplacer("{name}", name).Replace

			admin := environment{"DATABASE_URL": testenv.Postgres(t).NewDatabase(t), "NATS_URL": testenv.SharedNATS(t)}
			admin.exec(t, "CREATE ROLE "+name+" LOGIN")

			flags := []string{"--slot", name, "--stream", name, "--subject", name + ".{event_type}", "--table", table}
			if !test.empty {
				admin.run(t, 0, append([]string{"setup"}, flags...)...)
			}
			for _, sql := range test.sql {
				admin.exec(t, expand(sql))
			}

			user := admin
			if test.unprivileged {
				user = admin.as(t, name)
			}
			args := append([]string{test.command}, flags...)
			_, before := user.run(t, 3, args...)

			hint := hintOf(t, before)
			expectContains(t, hint, expand(test.want))

			if test.retryFlags == "" {
				user.follow(t, hint, admin)
			} else {
				args = append(args, expand(test.retryFlags))
			}

			// One fault may hide another, whose hint then has to finish the job.
			if code, _, after := user.try(t, args...); code != 0 {
				if hintOf(t, after) == hint {
					t.Fatalf("the hint has changed nothing: %s", after)
				}

				user.follow(t, hintOf(t, after), admin)
				user.run(t, 0, args...)
			}
		})
	}
}

func (env environment) as(t *testing.T, role string) environment {
	t.Helper()

	other := maps.Clone(env)
	other["DATABASE_URL"] = testenv.WithUser(t, env["DATABASE_URL"], role, "unused")

	return other
}

func TestCheckNeverSuggestsItself(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	database := testenv.Postgres(t).NewDatabase(t)

	tests := map[string]struct{ database, nats, want string }{
		"unknown database": {database: testenv.Postgres(t).URL("nowhere"), want: "name of the database"},
		"unknown role":     {database: testenv.WithUser(t, database, "stranger", "x"), want: "user in --database-url"},
		"no JetStream":     {nats: testenv.NATS(t, "jetstream: false").URL(), want: "JetStream enabled"},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			env := environment{"DATABASE_URL": cmp.Or(test.database, database), "NATS_URL": cmp.Or(test.nats, testenv.SharedNATS(t))}

			code, stdout, stderr := env.try(t, "check")
			if code == 0 || strings.Contains(stdout+stderr, "outbox-cdc check") {
				t.Errorf("exit code %d:\n%s%s", code, stdout, stderr)
			}
			expectContains(t, stdout+stderr, test.want)
		})
	}
}

// Roles belong to the whole server, so this test has its own.
func TestHintsOnAmazonRDSNeedNoSuperuser(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, map[string]string{"wal_level": "replica"})
	testenv.Exec(t, cluster.URL("postgres"),
		"CREATE ROLE rds_replication",
		"CREATE ROLE master LOGIN CREATEROLE",
		"CREATE ROLE rds_superuser ROLE master",
		"GRANT rds_replication TO rds_superuser WITH ADMIN OPTION",
	)

	admin := environment{"DATABASE_URL": cluster.NewDatabase(t, "OWNER master"), "NATS_URL": testenv.SharedNATS(t)}
	master := admin.as(t, "master")

	// From PostgreSQL 16, the master user may grant only the roles that it has created.
	master.exec(t, "CREATE ROLE app LOGIN")
	app := admin.as(t, "app")

	findings, _ := app.run(t, 3, "check")
	expectContains(t, findings, "set rds.logical_replication to 1")
	if strings.Contains(findings, "ALTER ") {
		t.Errorf("a fix needs a superuser:\n%s", findings)
	}

	const grant = "CREATE ROLE outbox_cdc LOGIN IN ROLE rds_replication, app; -- as the master user"
	expectContains(t, findings, grant)
	master.exec(t, grant)

	if findings, _ = admin.as(t, "outbox_cdc").run(t, 3, "check"); strings.Contains(findings, "not permitted") {
		t.Errorf("the statement has changed nothing:\n%s", findings)
	}

	master.exec(t, "DROP ROLE outbox_cdc")

	script, _ := master.run(t, 3, "setup", "--dry-run", "--no-stream")
	_, createRole, _ := strings.Cut(script, "\nCREATE ROLE")
	createRole, _, _ = strings.Cut(createRole, "\n")
	master.exec(t, "CREATE ROLE"+createRole)
}

func TestSetupFailsIfTheStreamDiffers(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env["OUTBOX_CDC_STREAM"] = "OUTBOX"
	env["OUTBOX_CDC_SUBJECT"] = "outbox.{aggregate_type}.{event_type}"
	js := testenv.JetStream(t, env["NATS_URL"])

	// The stream allows no batches, which alone is no reason to fail.
	existing := jetstream.StreamConfig{Name: "OUTBOX", Subjects: []string{"other", "outbox.order.>"}}
	_, err := js.CreateStream(t.Context(), existing)
	must(t, err)

	_, stderr := env.run(t, 3, "setup")
	expectContains(t, stderr, "nats stream edit OUTBOX --subjects 'other,outbox.>'")
	env.run(t, 0, "setup", "--stream-subjects", "outbox.order.>")

	_, stderr = env.run(t, 3, "setup", "--stream-subjects", "outbox.order.>", "--max-bytes", "4GiB")
	expectContains(t, stderr, "nats stream edit OUTBOX --max-bytes 4194304KiB")

	testenv.DeleteStream(t, js, existing.Name)
	existing.Subjects = []string{"outbox.>"}
	existing.Storage = jetstream.MemoryStorage
	_, err = js.CreateStream(t.Context(), existing)
	must(t, err)

	_, stderr = env.run(t, 3, "setup")
	expectContains(t, stderr, "--no-stream")
	env.run(t, 0, "setup", "--no-stream")
}
