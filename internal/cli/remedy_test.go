package cli_test

import (
	"cmp"
	"fmt"
	"maps"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// The tests of this file run hints as they are printed, and then expect every row to be delivered.

const (
	insertSQL = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'Placed')"

	// These rows must never reach the stream: filterSQL excludes the first, and the second has an invalid header.
	insertWithheldSQL = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', 'withheld', 'Placed')"
	insertPoisonSQL   = `INSERT INTO outbox (aggregate_type, aggregate_id, event_type, headers) VALUES ('order', 'withheld', 'Placed', '{"a b": "1"}')`

	filterSQL = "ALTER PUBLICATION {name} SET TABLE outbox WHERE (aggregate_id <> 'withheld')"
	disownSQL = "COMMENT ON PUBLICATION {name} IS NULL"
	swapSQL   = "ALTER TABLE outbox RENAME TO legacy; CREATE TABLE outbox (LIKE legacy INCLUDING ALL)"

	// createTableSQL takes further columns for a table that has neither a time nor an order.
	createTableSQL = `
		CREATE TABLE outbox (
			event_id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text, payload jsonb %s)`
)

// step is a command, and a pattern for the hint that it prints.
type step struct{ command, hint string }

// remedy is a problem of an outbox that has been set up, and the hints that resolve it.
type remedy struct {
	minVersion int

	// create replaces the standard table.
	create string

	// The statements and then the function cause the problem. {name} is the name of the slot and the publication.
	sql     []string
	provoke func(*testing.T, environment)

	steps []step

	// table is the outbox's table in the end, if it has been renamed.
	table string

	// invariant is a condition in SQL that the hints must preserve.
	invariant string
}

var remedies = map[string]remedy{
	"wait without a forwarder": {
		sql:   []string{insertSQL},
		steps: []step{{"wait --timeout 100ms", "outbox-cdc start.*"}},
	},
	"status without a forwarder": {
		sql:   []string{insertSQL},
		steps: []step{{"status", "outbox-cdc start.*"}},
	},
	"no standby": {
		provoke: func(t *testing.T, env environment) { env.startStreaming(t) },
		steps:   []step{{"check", "outbox-cdc start.* # on another machine"}},
	},
	"no retention": {
		steps: []step{{"check", "outbox-cdc start --retention 7d.*"}},
	},
	"interrupted uninstall": {
		sql:   []string{insertSQL, "UPDATE outbox_cdc.outbox_definition SET removing = true"},
		steps: []step{{"uninstall --yes", "outbox-cdc start.*"}},
	},
	"incident": {
		sql:   []string{"INSERT INTO outbox_cdc.outbox_receipt (source, kind, state, event_ids) VALUES ('{name}', 'incident', 'orphaned', '{a}')"},
		steps: []step{{"check", "outbox-cdc accept [0-9a-f]{8}.*"}},
	},
	"dropped slot": {
		sql:   []string{insertSQL, "SELECT pg_drop_replication_slot('{name}')"},
		steps: []step{{"check", "outbox-cdc start.*"}},
	},
	"dropped slot without recovery": {
		provoke: func(t *testing.T, env environment) {
			stop(env.startStreaming(t, "--recover=false"))
			env.run(t, 0, "slot", "drop", "--yes")
		},
		steps: []step{{"check", "outbox-cdc recover.*"}},
	},
	"slot without failover": {
		minVersion: 17,
		sql:        []string{"SELECT pg_drop_replication_slot('{name}')", "SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')"},
		steps:      []step{{"check", "outbox-cdc recover.*"}},
	},
	"unversioned schema": {
		sql:   []string{"DROP TABLE outbox_cdc.outbox_migration", insertSQL},
		steps: []step{{"check", "outbox-cdc migrate up.*"}},
	},
	"deleted stream and accept": {
		provoke: deleteStream,
		steps:   []step{{"accept", "outbox-cdc recover.*"}},
	},
	"deleted stream and status": {
		provoke: deleteStream,
		steps:   []step{{"status", "outbox-cdc recover.*"}},
	},
	"deleted message and verify": {
		provoke: deleteMessage,
		steps:   []step{{"verify", "outbox-cdc replay.*"}},
	},
	"deleted message and show": {
		provoke: deleteMessage,
		steps:   []step{{"show --aggregate order/1", "outbox-cdc replay.*"}},
	},
	"dead letter and status": {
		provoke: correctDeadLetter,
		steps:   []step{{"status", "outbox-cdc dead-letter retry.*"}},
	},
	"dead letter and show": {
		provoke: correctDeadLetter,
		steps:   []step{{"show --aggregate order/1", "outbox-cdc dead-letter retry.*"}},
	},
	"event ID changed after a gap": {
		provoke: func(t *testing.T, env environment) {
			env.reportGap(t)
			env.exec(t, "ALTER TABLE outbox ALTER event_id TYPE text")

			// The gap can no longer be accepted as it was reported.
			accept := env.findHint(t, step{"accept", "accept [0-9a-f]{8}"})
			env.findHint(t, step{accept, "outbox-cdc start"})
		},
		steps: []step{{"status", "outbox-cdc recover.*"}},
	},
	"column renamed and publication dropped": {
		sql:   []string{"DROP PUBLICATION {name}", "ALTER TABLE outbox RENAME payload TO body", insertSQL},
		steps: []step{{"status", "outbox-cdc setup --update.*"}, {"status", "outbox-cdc publication create.*"}, {"status", "outbox-cdc start.*"}},
	},
	"publication dropped during a backlog": {
		sql:   []string{insertSQL, "DROP PUBLICATION {name}", insertSQL, "CREATE PUBLICATION {name} FOR TABLE outbox WITH (publish = 'insert')"},
		steps: []step{{"status", "outbox-cdc start.*"}},
	},
	"column renamed under a forwarder that has exited": {
		sql: []string{
			"ALTER TABLE outbox RENAME payload TO body",
			insertSQL,
			`UPDATE outbox_cdc.outbox_source SET leader = '{"host": "a[1]", "state": "failed", "code": "column-missing", "reason": "cause"}'`,
		},
		steps: []step{{"status", "outbox-cdc setup --update.*"}, {"status", "outbox-cdc start.*"}},
	},
	"stream deleted and slot dropped": {
		provoke: func(t *testing.T, env environment) {
			deleteStream(t, env)
			env.exec(t, insertSQL, "SELECT pg_drop_replication_slot('"+env["OUTBOX_CDC_SLOT"]+"')")
		},
		steps: []step{{"status", "outbox-cdc recover.*"}},
	},
	"stream deleted and publication dropped": {
		provoke: func(t *testing.T, env environment) {
			deleteStream(t, env)
			env.exec(t, insertSQL, "DROP PUBLICATION "+env["OUTBOX_CDC_SLOT"], insertSQL)
		},
		steps: []step{
			{"status", "outbox-cdc publication create.*"},
			{"status", "outbox-cdc recover.*"},
			{"status", "outbox-cdc start.*"},
		},
	},
	"column renamed twice": {
		sql: []string{"ALTER TABLE outbox RENAME payload TO body", insertSQL, "ALTER TABLE outbox RENAME body TO content"},
		steps: []step{
			{"setup --update --columns payload=content", "outbox-cdc slot drop.*"},
			{"check", "outbox-cdc setup --update.*"},
		},
	},
	"no time": {
		create: fmt.Sprintf(createTableSQL, ""),
		steps:  []step{{"check", "ALTER TABLE public.outbox ADD COLUMN occurred_at.*"}},
	},
	"unmapped time": {
		create: fmt.Sprintf(createTableSQL, ", created_at timestamptz DEFAULT now()"),
		steps:  []step{{"check", "outbox-cdc setup --update.*occurred_at=created_at.*"}},
	},
	"no order": {
		create: fmt.Sprintf(createTableSQL, ""),
		steps:  []step{{"setup", "ALTER TABLE public.outbox ADD COLUMN inserted_at.*"}},
	},
	"no index for the audit": {
		create: fmt.Sprintf(createTableSQL, ", n bigserial"),
		steps:  []step{{"check", "CREATE INDEX.*"}},
	},
	"no column for the audit": {
		create: fmt.Sprintf(createTableSQL, ""),
		steps:  []step{{"check", "ALTER TABLE.*CREATE INDEX.*"}},
	},
	"JSON in a text column": {
		sql:   []string{"ALTER TABLE outbox ALTER payload TYPE text, ALTER payload SET DEFAULT '{}'", insertSQL},
		steps: []step{{"check", "outbox-cdc setup --update.*--payload-type.*"}},
	},
	"partitions published as themselves": {
		create: fmt.Sprintf(createTableSQL, "") + " PARTITION BY HASH (event_id);" +
			"CREATE TABLE part PARTITION OF outbox FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
		sql:   []string{"ALTER PUBLICATION {name} SET (publish_via_partition_root = false)", insertSQL},
		steps: []step{{"check", "ALTER PUBLICATION.*"}},
	},
	"no unique index": {
		sql:   []string{"ALTER TABLE outbox DROP CONSTRAINT outbox_event_id_key", insertSQL},
		steps: []step{{"check", "CREATE UNIQUE INDEX.*"}},
	},
	"no replica identity": {
		sql:   []string{"ALTER TABLE outbox DROP CONSTRAINT outbox_pkey", "CREATE PUBLICATION other FOR TABLE outbox"},
		steps: []step{{"check", "ALTER TABLE.*REPLICA IDENTITY.*"}},
	},
	"wrong column type": {
		sql:   []string{"ALTER TABLE outbox ALTER headers TYPE int USING NULL"},
		steps: []step{{"check", "ALTER TABLE.*TYPE text.*"}},
	},
	"generated column": {
		sql:   []string{"ALTER TABLE outbox DROP headers, ADD headers jsonb GENERATED ALWAYS AS ('{}') STORED"},
		steps: []step{{"check", "ALTER .*(DROP EXPRESSION|publish_generated_columns).*"}},
	},
	"unlogged table": {
		sql:   []string{"ALTER PUBLICATION {name} DROP TABLE outbox", "ALTER TABLE outbox SET UNLOGGED", insertSQL},
		steps: []step{{"check", "ALTER TABLE.*SET LOGGED.*"}, {"check", "ALTER PUBLICATION.*"}},
	},
	"dropped publication": {
		sql:   []string{"DROP PUBLICATION {name}", insertSQL},
		steps: []step{{"check", "outbox-cdc publication create.*"}, {"check", "outbox-cdc start.*"}},
	},
	"unpublished inserts": {
		sql:   []string{"ALTER PUBLICATION {name} SET (publish = 'delete')", insertSQL},
		steps: []step{{"check", "ALTER PUBLICATION.*"}},
	},
	"adopted publication": {
		sql:   []string{disownSQL, "ALTER PUBLICATION {name} DROP TABLE outbox", insertSQL},
		steps: []step{{"check", "ALTER PUBLICATION.*"}},
	},
	"row filter": {
		minVersion: 15,
		sql:        []string{"ALTER PUBLICATION {name} SET TABLE outbox WHERE (id < 0)", insertSQL},
		steps:      []step{{"check", "ALTER PUBLICATION.*"}},
	},
	"column list of a shared shard": {
		minVersion: 15,
		sql: []string{
			"CREATE TABLE other ()",
			"ALTER PUBLICATION {name} SET TABLE other, outbox (id, event_id) WHERE (aggregate_id <> 'withheld')",
			insertWithheldSQL,
		},
		steps:     []step{{"status", "ALTER PUBLICATION.*"}},
		invariant: "EXISTS (SELECT FROM pg_publication_tables WHERE tablename = 'other')",
	},
	"swap of a shard": {
		minVersion: 15,
		sql:        []string{filterSQL},
		provoke:    swapTable,
		steps:      []step{{"status", "ALTER PUBLICATION.*"}},
	},
	"swap of an adopted shard": {
		minVersion: 15,
		sql:        []string{disownSQL, filterSQL},
		provoke:    swapTable,
		steps:      []step{{"status", "ALTER PUBLICATION.*"}},
	},
	"swap for the table of another outbox": {
		sql:     []string{insertSQL, swapSQL},
		provoke: func(t *testing.T, env environment) { env.another().run(t, 0, "setup") },
		steps:   []step{{"status", `outbox-cdc setup --update[^;\n]*`}},
		table:   "legacy",
	},
}

func TestHintsLeadToDelivery(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, test := range remedies {
		if testenv.Postgres(t).Major() < test.minVersion {
			continue
		}

		t.Run(name, func(t *testing.T) {
			t.Parallel()

			env := newEnvironment(t)
			if test.create != "" {
				env.exec(t, test.create)
			}
			env.run(t, 0, "setup")

			for _, sql := range test.sql {
				env.exec(t, strings.ReplaceAll(sql, "{name}", env["OUTBOX_CDC_SLOT"]))
			}
			if test.provoke != nil {
				test.provoke(t, env)
			}

			hasForwarder := false

			for i, step := range test.steps {
				hint := env.findHint(t, step)

				// Any hint but the last may end in the next problem.
				if code, output := env.tryHint(t, hint); code != 0 && i == len(test.steps)-1 {
					t.Fatalf("%s: exit code %d\n%s", hint, code, output)
				}

				hasForwarder = hasForwarder || isStart(hint)

				// A mere warning does not stop delivery, and a forwarder repairs some failures automatically.
				if step.command == "check" {
					env.waitResolved(t, hint)
				}
			}

			if !hasForwarder {
				env.start(t, "start", "--http", "off")
			}
			env.expectAllRows(t, cmp.Or(test.table, "outbox"))

			if test.invariant != "" && env.query(t, "SELECT "+test.invariant)[0] != "t" {
				t.Errorf("no longer true: %s", test.invariant)
			}
		})
	}
}

func TestHintsCoverTheOtherOutboxes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	named := newEnvironment(t)
	unnamed := named.unnamed()

	for table, env := range map[string]environment{"outbox": named, "other": unnamed} {
		env.run(t, 0, "setup", "--table", table)
		env.startStreaming(t)
	}

	named.exec(t, insertSQL)

	for _, command := range []string{"wait", "verify", "check"} {
		named.paste(t, unnamed.findHint(t, step{command, "outbox-cdc " + command + " --slot " + named["OUTBOX_CDC_SLOT"] + ".*"}))
	}

	named.expectAllRows(t, "outbox")
}

func TestHintsOfUnknownLeadToAVerdict(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	admin := newEnvironment(t)
	admin.run(t, 0, "setup")
	admin.startStreaming(t)

	role := testenv.UniqueName("monitor")
	admin.exec(t, "CREATE ROLE "+role+" LOGIN REPLICATION")
	monitor := admin.as(t, role)

	admin.paste(t, monitor.findHint(t, step{"status", "GRANT .*"}))

	// Only check lists the remaining privileges.
	_, findings := monitor.tryHint(t, monitor.findHint(t, step{"status", "outbox-cdc check.*"}))
	for _, grant := range regexp.MustCompile("GRANT .*").FindAllString(findings, -1) {
		admin.paste(t, grant)
	}

	monitor.run(t, 0, "status")
	admin.expectAllRows(t, "outbox")
}

func TestHintReopensAClosedDatabase(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.run(t, 0, "setup")

	admin := environment{"DATABASE_URL": testenv.Postgres(t).URL("postgres")}
	admin.exec(t, "ALTER DATABASE "+testenv.DatabaseName(t, env["DATABASE_URL"])+" ALLOW_CONNECTIONS false")
	admin.paste(t, env.findHint(t, step{"wait", "ALTER DATABASE.*"}))

	env.start(t, "start", "--http", "off")
	env.expectAllRows(t, "outbox")
}

func TestHintsOfCheckConfigureTheServer(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	dir := testenv.ReachableDir(t)
	scarce := map[string]string{"max_replication_slots": "2", "max_wal_senders": "2"}
	cluster := testenv.NewPostgres(t, devstack.PostgresOptions{Dir: dir, Settings: scarce})

	env := environment{"DATABASE_URL": cluster.URL("postgres"), "NATS_URL": testenv.NATS(t).URL(), "OUTBOX_CDC_SLOT": "orders"}
	env.run(t, 0, "setup")
	env.exec(t, "SELECT pg_create_physical_replication_slot('other')")
	forwarder := env.startStreaming(t)

	// Without a free slot, check cannot decode a copy.
	env.paste(t, env.findHint(t, step{"check", "outbox-cdc status.*"}))

	for _, setting := range []string{"max_replication_slots", "max_wal_senders", "max_slot_wal_keep_size"} {
		env.paste(t, env.findHint(t, step{"check", "ALTER SYSTEM SET " + setting + ".*"}))
	}

	// The server's command line overrides ALTER SYSTEM, so it has to repeat the limits.
	raised := map[string]string{}
	for setting := range scarce {
		raised[setting] = env.query(t, "SELECT setting FROM pg_file_settings WHERE name = '"+setting+"' ORDER BY seqno DESC")[0]
	}

	stop(forwarder)
	must(t, cluster.Close())

	env["DATABASE_URL"] = testenv.NewPostgres(t, devstack.PostgresOptions{Dir: dir, Settings: raised}).URL("postgres")
	env.startStreaming(t)
	env.waitResolved(t, "ALTER SYSTEM")
	env.expectAllRows(t, "outbox")
}

// unnamed returns the environment of a user who has set only the two URLs.
func (env environment) unnamed() environment {
	other := maps.Clone(env)
	delete(other, "OUTBOX_CDC_SLOT")

	return other
}

// findHint repeats the command of a step until it prints the hint.
func (env environment) findHint(t *testing.T, s step) (hint string) {
	t.Helper()

	testenv.Eventually(t, testenv.Timeout, func() error {
		_, stdout, stderr := env.try(t, strings.Fields(s.command)...)

		if hint = regexp.MustCompile(s.hint).FindString(stderr + stdout); hint == "" {
			return fmt.Errorf("%s has no hint %q:\n%s%s", s.command, s.hint, stdout, stderr)
		}

		return nil
	})

	return hint
}

// waitResolved waits until check no longer prints a hint.
func (env environment) waitResolved(t *testing.T, hint string) {
	t.Helper()

	testenv.Eventually(t, testenv.Timeout, func() error {
		if _, findings, _ := env.try(t, "check"); strings.Contains(findings, hint) {
			return fmt.Errorf("check still suggests %q:\n%s", hint, findings)
		}

		return nil
	})
}

func isStart(hint string) bool { return strings.HasPrefix(hint, "outbox-cdc start") }

// paste is like tryHint, but requires the hint to succeed.
func (env environment) paste(t *testing.T, hint string) {
	t.Helper()

	if code, output := env.tryHint(t, hint); code != 0 {
		t.Fatalf("%s: exit code %d\n%s", hint, code, output)
	}
}

// tryHint runs each part of a hint in a shell or an SQL session, where nothing but the hint names the outbox. It
// leaves a forwarder running.
func (env environment) tryHint(t *testing.T, hint string) (code int, output string) {
	t.Helper()

	shell, err := exec.LookPath("sh")
	must(t, err)

	entries := append(env.unnamed().entries(), "OUTBOX_CDC_HTTP=off")

	for part := range strings.SplitSeq(hint, ", then run: ") {
		if !strings.HasPrefix(part, "outbox-cdc ") {
			env.exec(t, part)
			continue
		}

		script := strings.ReplaceAll(part, "outbox-cdc ", `"$0" `)
		if isStart(part) {
			script = "exec " + script
		}

		program := testenv.RunCommand(t, testenv.Command{Path: shell, Args: []string{"-c", script, testenv.Binary(t)}, Env: entries})
		if !isStart(part) {
			code = program.Wait(testenv.Timeout)
			output = program.Stdout() + program.Stderr()
		}
	}

	return code, output
}

// expectAllRows adds a row, and waits until the stream has the events of exactly the rows that are not withheld.
func (env environment) expectAllRows(t *testing.T, table string) {
	t.Helper()

	env.exec(t, strings.Replace(insertSQL, "outbox", table, 1))

	want := env.query(t, "SELECT event_id FROM "+table+" WHERE aggregate_id <> 'withheld'")
	slices.Sort(want)

	stream := env.openStream(t)

	testenv.Eventually(t, testenv.Timeout, func() error {
		info, err := stream.Info(t.Context())
		if err != nil {
			return err
		}

		var got []string

		for sequence := uint64(1); sequence <= info.State.LastSeq; sequence++ {
			// A test may have deleted the message.
			if message, err := stream.GetMsg(t.Context(), sequence); err == nil {
				got = append(got, message.Header.Get("Outbox-Event-Id"))
			}
		}

		slices.Sort(got)
		if !slices.Equal(got, want) {
			return fmt.Errorf("the stream has events %v, want %v", got, want)
		}

		return nil
	})
}

func (env environment) openStream(t *testing.T) jetstream.Stream {
	t.Helper()

	stream, err := testenv.JetStream(t, env["NATS_URL"]).Stream(t.Context(), env.stream())
	must(t, err)

	return stream
}

func (env environment) startStreaming(t *testing.T, flags ...string) *testenv.Program {
	t.Helper()

	forwarder := env.start(t, append([]string{"start", "--http", "off"}, flags...)...)
	forwarder.WaitLine("streaming", testenv.Timeout)

	return forwarder
}

func stop(forwarder *testenv.Program) {
	forwarder.Signal(syscall.SIGTERM)
	forwarder.Wait(testenv.Timeout)
}

func (env environment) deliverAndStop(t *testing.T, inserts ...string) {
	t.Helper()

	forwarder := env.startStreaming(t)
	env.exec(t, inserts...)
	env.run(t, 0, "wait")
	stop(forwarder)
}

// reportGap has the slot miss a row, and a forwarder report it.
func (env environment) reportGap(t *testing.T) {
	t.Helper()

	env.deliverAndStop(t, insertSQL)
	env.exec(t, insertSQL)

	// The WAL sender may still be exiting.
	testenv.Eventually(t, testenv.Timeout, func() error {
		const advanceSQL = "SELECT pg_replication_slot_advance($1::text::name, pg_current_wal_lsn())::text"

		_, err := testenv.TryQuery(t.Context(), env["DATABASE_URL"], advanceSQL, env["OUTBOX_CDC_SLOT"])

		return err
	})

	forwarder := env.startStreaming(t, "--recover=false")
	env.findHint(t, step{"status", "outbox-cdc recover"})
	stop(forwarder)
}

// swapTable first lets a forwarder record the row filter, a change of which would make the missed rows a gap.
func swapTable(t *testing.T, env environment) {
	t.Helper()

	env.deliverAndStop(t)
	env.exec(t, swapSQL, insertWithheldSQL, insertSQL)
}

// deleteMessage chooses one in the middle, whose absence is neither retention nor a rollback.
func deleteMessage(t *testing.T, env environment) {
	t.Helper()

	env.deliverAndStop(t, insertSQL, insertSQL, insertSQL)
	must(t, env.openStream(t).DeleteMsg(t.Context(), 2))
}

// correctDeadLetter leaves a forwarder running, and a dead letter whose retry will succeed.
func correctDeadLetter(t *testing.T, env environment) {
	t.Helper()

	env.startStreaming(t)
	env.exec(t, strings.Replace(insertPoisonSQL, "withheld", "1", 1))
	env.run(t, 3, "wait")
	env.exec(t, "UPDATE outbox SET headers = NULL")
}

func deleteStream(t *testing.T, env environment) {
	t.Helper()

	env.deliverAndStop(t, insertSQL)
	testenv.DeleteStream(t, testenv.JetStream(t, env["NATS_URL"]), env.stream())
	env.exec(t, insertSQL)
}

func TestHintOfANATSOutageUsesTheLogin(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t, "authorization { user: forwarder, password: secret }")

	env := newEnvironment(t)
	env["NATS_URL"] = testenv.WithUser(t, server.URL(), "forwarder", "secret")
	env.run(t, 0, "setup")

	server.Stop()
	_, stderr := env.run(t, 1, "status")

	server.Start()
	env.followHint(t, stderr)
}
