package cli_test

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const objectNamesSQL = `
	SELECT slot_name::text FROM pg_replication_slots WHERE database = current_database()
	UNION
	SELECT nspname::text FROM pg_namespace WHERE nspname LIKE 'outbox%'
	UNION
	SELECT pubname::text FROM pg_publication`

func TestDrillFindsNothingAndLeavesNothingBehind(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.run(t, 0, "setup")

	// Unlike variables, flags reach the drill's forwarders only if it passes them on.
	drill := environment{}.start(t, "drill", "--json", "--database-url", env["DATABASE_URL"], "--nats-url", env["NATS_URL"])
	drill.WaitExit(0, 6*testenv.Timeout)
	expectContains(t, drill.Stderr(), "crashes")

	report := parseJSON(t, drill.Stdout())
	if report["ok"] != true {
		t.Error("the drill found violations")
	}
	if events := report["events"].(float64); events < 500 {
		t.Errorf("only %g events were written", events)
	}
	if report["repaired"].(float64) == 0 {
		t.Error("no missed event was repaired")
	}

	if remaining := env.query(t, objectNamesSQL); len(remaining) != 2 {
		t.Errorf("%q remain, want only the slot, publication and schema of setup", remaining)
	}
}

func TestObservingDrillReportsAnOutage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t)
	env := environment{"DATABASE_URL": testenv.Postgres(t).NewDatabase(t), "NATS_URL": server.URL()}

	drill := env.start(t, "drill", "--observe", "--duration", "1h", "--log-level", "debug")
	drill.WaitLine("stands by", 2*testenv.Timeout)

	server.Stop()
	drill.WaitLine("no events since", testenv.Timeout)

	server.Start()
	drill.WaitLine(`\+[\d.]+ s [AB] delivers`, 2*testenv.Timeout)

	drill.Signal(syscall.SIGINT)
	drill.WaitLine("once and in order", 2*testenv.Timeout)
	drill.WaitExit(0, testenv.Timeout)

	if !regexp.MustCompile(`node=[AB] .*state=streaming`).MatchString(drill.Stderr()) {
		t.Error("the debug log does not contain the records of the drill's forwarders")
	}
}

func TestObservingDrillReportsOneNumberPerOutage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// No event is written while PostgreSQL is down. Afterward, a backlog grows until NATS is back too.
	cluster := testenv.CopyPostgres(t, nil)
	server := testenv.NATS(t)
	env := environment{"DATABASE_URL": cluster.URL("postgres"), "NATS_URL": server.URL()}

	drill := env.start(t, "drill", "--observe", "--duration", "1h")
	drill.WaitLine("stands by", 2*testenv.Timeout)

	must(t, cluster.Stop(t.Context(), devstack.StopFast))
	server.Stop()
	drill.WaitLine("no events since", testenv.Timeout)

	must(t, cluster.Start(t.Context()))
	outboxTable := env.query(t, "SELECT nspname || '.outbox' FROM pg_namespace WHERE nspname LIKE 'outbox_cdc_drill%'")[0]

	testenv.Eventually(t, testenv.Timeout, func() error {
		const hasBacklogSQL = `
			SELECT coalesce(min(occurred_at) < now() - interval '3 s', false)::text
			FROM %s
			WHERE occurred_at > pg_postmaster_start_time()`

		if env.query(t, fmt.Sprintf(hasBacklogSQL, outboxTable))[0] != "true" {
			return errors.New("no event has waited long enough")
		}

		return nil
	})

	server.Start()
	drill.WaitLine("[AB] delivers", 2*testenv.Timeout)
	drill.Signal(syscall.SIGINT)
	drill.WaitExit(0, 2*testenv.Timeout)

	outages := submatches(regexp.MustCompile(`\+([\d.]+) s [AB] delivers`), drill.Stdout())
	if len(outages) != 1 {
		t.Fatalf("want one outage:\n%s", drill.Stdout())
	}

	expectContains(t, drill.Stdout(), "Longest delay "+outages[0]+" s")
}

// If the forwarders bypassed their proxies, the drill would pass without injecting network faults.
func TestOnlyFlagsSelectTheDrillsProxies(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := newEnvironment(t)
	env.run(t, 0, "setup")

	for _, server := range []string{"postgres", "nats"} {
		forwarder := env.start(t, "start", "--http", "off", "--drill-"+server+"-proxy", "/no/such/socket")
		forwarder.WaitLine("no such file", testenv.Timeout)
		forwarder.Kill()

		variable := "OUTBOX_CDC_DRILL_" + strings.ToUpper(server) + "_PROXY"
		environment{variable: "/no/such/socket"}.run(t, 2, "start")
	}
}

func TestDrillNamesAMissingPrivilege(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t, `authorization {
		users: [{user: fwd, password: pw, permissions: {publish: {deny: ["$JS.API.STREAM.DELETE.*"]}}}]
	}`)
	env := environment{"DATABASE_URL": testenv.Postgres(t).NewDatabase(t), "NATS_URL": testenv.WithUser(t, server.URL(), "fwd", "pw")}

	_, stderr := env.run(t, 3, "drill")
	expectContains(t, stderr, "administrators' logins")
	expectContains(t, stderr, "stream outbox_cdc_drill_")
	expectContains(t, stderr, "credentials of the NATS administrator")

	role := "drill_" + env.query(t, "SELECT current_database()::text")[0]
	env.exec(t, "CREATE ROLE "+role+" LOGIN REPLICATION PASSWORD 'pw'")
	env = environment{"DATABASE_URL": testenv.WithUser(t, env["DATABASE_URL"], role, "pw"), "NATS_URL": testenv.SharedNATS(t)}

	_, stderr = env.run(t, 3, "drill")
	expectContains(t, stderr, "administrators' logins")
	expectContains(t, stderr, "CREATE")
}

func TestDrillWithoutTemporaryDirectoryNamesTMPDIR(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	env := environment{
		"DATABASE_URL": testenv.Postgres(t).NewDatabase(t),
		"NATS_URL":     testenv.SharedNATS(t),
		"TMPDIR":       "/nonexistent",
	}

	_, stderr := env.run(t, 3, "drill")
	expectContains(t, stderr, "hint: set TMPDIR")
}
