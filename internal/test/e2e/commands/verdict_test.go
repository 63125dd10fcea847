package commands

import (
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// stallDeadline is the limit within which a stall must show.
const stallDeadline = 60 * time.Second

var (
	verdictSeries = regexp.MustCompile(`outbox_cdc_verdict\{level="\w+",outbox="\w+",verdict="([\w-]+)"\} 1`)
	pageDocument  = regexp.MustCompile(`(?s)id="initial-status">(.*?)</script>`)
)

func verdictIn(document string) string {
	var report e2e.StatusReport

	_ = json.Unmarshal([]byte(document), &report) // The verdict is then empty.

	return report.Verdict.Code
}

// expectEverywhere waits until all five outputs have a verdict at the same time.
func expectEverywhere(o *e2e.Outbox, f *e2e.Forwarder, verdict string, exitCode, readyz int) {
	o.TB.Helper()

	testenv.Eventually(o.TB, stallDeadline, func() error {
		_, page := f.Get("/")
		_, document := f.Get("/status")
		_, metrics := f.Get("/metrics")
		code, readiness := f.Get("/readyz")

		got := []string{verdictIn(e2e.Submatch(pageDocument, page)), verdictIn(document), e2e.Submatch(verdictSeries, metrics), verdictIn(readiness)}
		if !slices.Equal(got, slices.Repeat([]string{verdict}, len(got))) || code != readyz {
			return fmt.Errorf("the page, /status, /metrics and /readyz (%d) say %q, want %s (%d): %s", code, got, verdict, readyz, readiness)
		}

		command := o.Run("status", "--json")
		code = command.Wait(testenv.Timeout)

		if got := verdictIn(command.Stdout()); got != verdict || code != exitCode {
			return fmt.Errorf("status says %s and exits with %d, want %s and %d: %s", got, code, verdict, exitCode, command.Stdout())
		}

		return nil
	})
}

func TestAllOutputsAgreeOnEachVerdict(t *testing.T) {
	t.Parallel()

	const (
		ready    = http.StatusOK
		notReady = http.StatusServiceUnavailable
	)

	server := testenv.NATS(t)
	o := e2e.NewOutboxOn(t, testenv.CopyPostgres(t, nil), server.URL())
	postgres, nats := o.UseProxies()

	// At this rate, the backlog outlasts the deadline of a step.
	const backlog = 1500

	slowly := []string{"--rate", "10"}
	f := o.StartStreaming(append(slowly, "--recover=false")...)

	restart := func(flags ...string) {
		f.Stop()
		f = o.StartStreaming(append(flags, "--recover=false")...)
	}

	o.Insert("first", 1)
	expectEverywhere(o, f, "delivering", e2e.ExitOK, ready)

	poison := o.InsertEvent("poison", "{}", "elsewhere")
	expectEverywhere(o, f, "dead-letters", e2e.ExitOperator, ready)
	o.Succeed("dead-letter", "discard", poison, "--yes")

	snapshot := testenv.SnapshotStores(t, server)

	o.InsertTx("backlog", backlog)
	expectEverywhere(o, f, "catching-up", e2e.ExitOK, ready)
	restart()
	o.DeliverAll()

	restart(slowly...)
	snapshot.PowerFailure()
	expectEverywhere(o, f, "restoring", e2e.ExitOK, ready)
	restart()
	o.DeliverAll()

	o.UpdateStream(e2e.RejectAfter(1 + backlog))
	o.Insert("rejected", 1)
	expectEverywhere(o, f, "stalled", e2e.ExitFailed, notReady)
	o.UpdateStream(e2e.RejectAfter(-1))
	o.DeliverAll()

	nats.Cut()
	o.Insert("waiting", 1)
	expectEverywhere(o, f, "nats-unreachable", e2e.ExitFailed, notReady)
	nats.Resume()

	postgres.Cut()
	expectEverywhere(o, f, "postgres-unreachable", e2e.ExitFailed, notReady)
	postgres.Resume()
	o.DeliverAll()

	e2e.MissByChangingPublication(o)
	expectEverywhere(o, f, "missing", e2e.ExitOperator, ready)

	o.Exec("DELETE FROM outbox WHERE aggregate_id = 'skipped'")
	o.Succeed("recover")
	expectEverywhere(o, f, "incident", e2e.ExitOperator, ready)
	o.Accept("lost")

	o.DropSlot()
	expectEverywhere(o, f, "slot-missing", e2e.ExitOperator, notReady)

	o.Exec("ALTER TABLE outbox RENAME TO renamed")
	expectEverywhere(o, f, "table-missing", e2e.ExitOperator, notReady)
}

// waitStalled waits for a stall without making any request that counts as a viewer.
func waitStalled(f *e2e.Forwarder, cause string) {
	f.TB.Helper()

	testenv.Eventually(f.TB, stallDeadline, func() error {
		if code, body := f.Get("/readyz"); code != http.StatusServiceUnavailable || verdictIn(body) != "stalled" {
			return fmt.Errorf("GET /readyz: %d %s", code, body)
		}

		return nil
	})

	f.WaitLine(`"level":"(WARN|ERROR)".*`+cause, testenv.Timeout)
}

// expectStall is like waitStalled, but then compares all outputs.
func expectStall(o *e2e.Outbox, f *e2e.Forwarder, cause string) {
	o.TB.Helper()

	waitStalled(f, cause)
	expectEverywhere(o, f, "stalled", e2e.ExitFailed, http.StatusServiceUnavailable)
}

func signalWALSender(o *e2e.Outbox, signal syscall.Signal) {
	o.TB.Helper()

	pid, err := strconv.Atoi(o.WalsenderPID())
	if err == nil {
		err = syscall.Kill(pid, signal)
	}
	if err != nil {
		o.TB.Fatal(err)
	}
}

func TestStallShowsWithNoOneWatching(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	t.Run("frozen WAL sender", func(t *testing.T) {
		t.Parallel()

		o := e2e.NewOutboxOn(t, testenv.CopyPostgres(t, nil), testenv.SharedNATS(t))
		f := o.StartStreaming()
		o.WaitConfirmed()

		signalWALSender(o, syscall.SIGSTOP)
		resume := sync.OnceFunc(func() { signalWALSender(o, syscall.SIGCONT) })
		defer resume()

		o.Insert("a", 3)
		expectStall(o, f, "WAL sender")

		resume()
		o.ExpectAll()
		f.WaitReady()
	})

	t.Run("only the replication connection is left", func(t *testing.T) {
		t.Parallel()

		const terminateOthersSQL = `
			SELECT pg_terminate_backend(pid)::text
			FROM pg_stat_activity
			WHERE backend_type = 'client backend' AND datname = $1`

		server := testenv.CopyPostgres(t, nil)
		o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
		database := o.Value("SELECT current_database()")

		f := o.StartStreaming()
		o.WaitVerdict("delivering", e2e.ExitOK)

		admin := server.URL("template1")
		testenv.Exec(t, admin, "ALTER DATABASE "+database+" ALLOW_CONNECTIONS false")
		testenv.Query(t, admin, terminateOthersSQL, database)

		waitStalled(f, "cannot query PostgreSQL")

		testenv.Exec(t, admin, "ALTER DATABASE "+database+" ALLOW_CONNECTIONS true")
		f.WaitLog("the stall is over")
		f.WaitReady()
	})

	t.Run("queued rows are locked", func(t *testing.T) {
		t.Parallel()

		o := e2e.NewOutboxOn(t, testenv.CopyPostgres(t, nil), testenv.SharedNATS(t))
		o.DeliverAndStop("a", 3)
		o.Succeed("replay", "--aggregate", "order/a")

		// The lock on the index leaves the catalog and the WAL sender alone.
		lock := o.Begin("REINDEX INDEX outbox_event_id_key")
		f := o.StartStreaming()
		expectStall(o, f, "stalled")

		if err := lock.Rollback(t.Context()); err != nil {
			t.Fatal(err)
		}

		o.WaitMessageCount(6)
		f.WaitReady()
	})
}

// Before PostgreSQL 17 the setting does not exist, and a locked catalog holds the WAL sender up instead.
func TestAbsentSynchronousStandbyIsAStall(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Analyzing a catalog invalidates pg_internal.init. A new connection then opens every catalog to rebuild that
	// file, and would wait for the lock too: PostgreSQL would really be unreachable.
	server := testenv.CopyPostgres(t, map[string]string{"autovacuum": "off"})
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
	f := o.StartStreaming()
	o.WaitConfirmed()

	release := func() {
		o.Exec("ALTER SYSTEM RESET synchronized_standby_slots")
		server.Reload(t)
	}

	if server.Major() >= 17 {
		o.Exec("SELECT pg_create_physical_replication_slot('absent', true)", "ALTER SYSTEM SET synchronized_standby_slots = 'absent'")
		server.Reload(t)
		o.Insert("a", 3)
		expectStall(o, f, "synchronized_standby_slots have them")
	} else {
		// The WAL sender reads the publication when it decodes its first row.
		producer := o.Connect()
		e2e.ExecInSession(t, producer, "BEGIN; SELECT outbox_append('order', '1', 'placed')")
		lock := o.Begin("LOCK TABLE pg_publication_rel")
		e2e.ExecInSession(t, producer, "COMMIT")

		release = func() { e2e.ExecInSession(t, lock.Conn(), "ROLLBACK") }

		waitStalled(f, "waits for a lock")

		// A session's first UPDATE of a table reads that catalog too. So whether the leader can store its
		// report depends on the connection that it gets from its pool. Without the report, the command cannot tell.
		command := o.Run("status", "--json")
		code := command.Wait(testenv.Timeout)

		if verdict := verdictIn(command.Stdout()); code != e2e.ExitFailed || (verdict != "stalled" && verdict != "unknown") {
			t.Errorf("status says %s and exits with %d, want stalled or unknown, and %d: %s", verdict, code, e2e.ExitFailed, command.Stdout())
		}
	}

	if notices := strings.Count(f.Stderr(), "notice from PostgreSQL"); notices > 2 {
		t.Errorf("the notice was logged %d times", notices)
	}

	release()
	o.ExpectAll()
	f.WaitLog("the stall is over")
}

func TestUnrelatedWALIsCatchingUp(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// The WAL sender sends nothing while it decodes this transaction, which it has to spill to disk.
	const slowToDecode = `
		DO $$ BEGIN
			FOR i IN 1..%d LOOP
				EXECUTE 'CREATE TABLE unrelated_' || i || ' (id int PRIMARY KEY)';
			END LOOP;
		END $$`

	server := testenv.CopyPostgres(t, map[string]string{
		"max_locks_per_transaction": "1024",
		"logical_decoding_work_mem": "64kB",
	})
	decoding := regexp.MustCompile(`(?s)Catching up: [\d.]+ \w*B of WAL is left.*PostgreSQL is decoding`)

	// The WAL sender may finish before the forwarder's first observation. The next backlog is then larger.
	for tables := 2500; tables <= 20_000; tables *= 2 {
		o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
		o.Exec(fmt.Sprintf(slowToDecode, tables))
		o.Insert("a", 1)

		f := o.StartStreaming()
		walsender := o.WalsenderPID()

		var body string

		testenv.Eventually(t, testenv.Timeout, func() error {
			if _, body = f.Get("/readyz"); !decoding.MatchString(body) && !strings.Contains(body, `"delivering"`) {
				return fmt.Errorf("GET /readyz: %s", body)
			}

			return nil
		})

		o.ExpectAll()
		e2e.ExpectNoOutput(t, f.Program, regexp.MustCompile(`"code":"stalled"|"state":"retrying"`))

		if now := o.WalsenderPID(); now != walsender {
			t.Errorf("the WAL sender has changed from %s to %s", walsender, now)
		}

		if decoding.MatchString(body) {
			return
		}

		t.Logf("%d tables were decoded too quickly", tables)
		f.Stop()
	}

	t.Error("the verdict has never said that PostgreSQL is decoding")
}

func TestTerminatedIdleSessionsLeaveTheWALSender(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const terminateOthersSQL = `
		SELECT pg_terminate_backend(pid, 5000)::text
		FROM pg_stat_activity
		WHERE backend_type = 'client backend' AND datname = current_database() AND application_name LIKE 'outbox-cdc%'`

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	expectEverywhere(o, f, "delivering", e2e.ExitOK, http.StatusOK)
	walsender := o.WalsenderPID()

	if terminated := o.Query(terminateOthersSQL); len(terminated) == 0 {
		t.Fatal("the leader has no session to terminate")
	}

	// Only an observation that was made afterwards can show this.
	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.InterestPolicy })
	expectEverywhere(o, f, "no-consumer", e2e.ExitOperator, http.StatusOK)

	if now := o.WalsenderPID(); now != walsender {
		t.Errorf("the WAL sender has changed from %s to %s", walsender, now)
	}
}

func TestLastFailoverOutlastsTheForwarder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t))
	f := p.StartStreaming()
	p.Insert("kept", 1)
	p.DeliverAll()

	// No process is running during the promotion.
	p.FailOverLagging(func() {
		p.Insert("orphaned", 2)
		p.WaitStored(3)
		f.Kill()
	})

	f = p.StartStreaming()
	p.WaitVerdict("incident", e2e.ExitOperator)
	p.ExpectStates([]string{"orphaned", "orphaned"}, "--aggregate", "order/orphaned")

	want := fmt.Sprintf(`from %s \(timeline 1\) to %s \(timeline 2\); the slot (was lost|survived); incident: 2 events orphaned`,
		testenv.AddressOf(t, p.Standby.URL("postgres")), testenv.AddressOf(t, p.Primary.URL("postgres")))

	f.ExpectPage("incident", http.StatusOK, "Events have been lost or orphaned", "Last failover", "2 events orphaned")

	testenv.Eventually(t, testenv.Timeout, func() error {
		if _, page := f.Get("/"); !regexp.MustCompile(`data-field="text">` + want).MatchString(page) {
			return fmt.Errorf("the page does not match %s", want)
		}

		return nil
	})

	p.Accept("orphaned")
	f.Stop()

	p.Run("status").WaitLine(`last failover +\d{4}-.*, `+want, testenv.Timeout)
}

func TestUsedServerGetsNoConfigurationHint(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	_, nats := o.UseProxies()
	f := o.StartStreaming()

	// The proxy accepts connections and closes them, which is also what a server with handshake_first does.
	nats.Cut()
	f.WaitLine(`"level":"WARN".*closed the connection.*"hint".*"state":"retrying"`, testenv.Timeout)

	_, document := f.Get("/status")
	if output := f.Stderr() + document; regexp.MustCompile(`tls_first|--nats-url`).MatchString(output) {
		t.Errorf("the forwarder doubts its configuration:\n%s", output)
	}
}
