package e2e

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

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// stallDeadline is the limit within which a stall must show.
const stallDeadline = 60 * time.Second

var (
	verdictSeries = regexp.MustCompile(`outbox_cdc_verdict\{level="\w+",outbox="\w+",verdict="([\w-]+)"\} 1`)
	pageDocument  = regexp.MustCompile(`(?s)id="initial-status">(.*?)</script>`)
)

func verdictIn(document string) string {
	var report statusReport

	_ = json.Unmarshal([]byte(document), &report) // The verdict is then empty.

	return report.Verdict.Code
}

// expectEverywhere waits until all five outputs have a verdict at the same time.
func (o *outbox) expectEverywhere(f *forwarder, verdict string, exitCode, readyz int) {
	o.tb.Helper()

	testenv.Eventually(o.tb, stallDeadline, func() error {
		_, page := f.get("/")
		_, document := f.get("/status")
		_, metrics := f.get("/metrics")
		code, readiness := f.get("/readyz")

		got := []string{verdictIn(submatch(pageDocument, page)), verdictIn(document), submatch(verdictSeries, metrics), verdictIn(readiness)}
		if !slices.Equal(got, slices.Repeat([]string{verdict}, len(got))) || code != readyz {
			return fmt.Errorf("the page, /status, /metrics and /readyz (%d) say %q, want %s (%d): %s", code, got, verdict, readyz, readiness)
		}

		command := o.run("status", "--json")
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
	o := newOutboxOn(t, testenv.CopyPostgres(t, nil), server.URL())
	postgres, nats := o.useProxies()

	// At this rate, the backlog outlasts the deadline of a step.
	const backlog = 1500

	slowly := []string{"--rate", "10"}
	f := o.startStreaming(append(slowly, "--recover=false")...)

	restart := func(flags ...string) {
		f.stop()
		f = o.startStreaming(append(flags, "--recover=false")...)
	}

	o.insert("first", 1)
	o.expectEverywhere(f, "delivering", exitOK, ready)

	poison := o.insertEvent("poison", "{}", "elsewhere")
	o.expectEverywhere(f, "dead-letters", exitOperator, ready)
	o.succeed("dead-letter", "discard", poison, "--yes")

	snapshot := testenv.SnapshotStores(t, server)

	o.insertTx("backlog", backlog)
	o.expectEverywhere(f, "catching-up", exitOK, ready)
	restart()
	o.deliverAll()

	restart(slowly...)
	snapshot.PowerFailure()
	o.expectEverywhere(f, "restoring", exitOK, ready)
	restart()
	o.deliverAll()

	o.updateStream(rejectAfter(1 + backlog))
	o.insert("rejected", 1)
	o.expectEverywhere(f, "stalled", exitFailed, notReady)
	o.updateStream(rejectAfter(-1))
	o.deliverAll()

	nats.Cut()
	o.insert("waiting", 1)
	o.expectEverywhere(f, "nats-unreachable", exitFailed, notReady)
	nats.Resume()

	postgres.Cut()
	o.expectEverywhere(f, "postgres-unreachable", exitFailed, notReady)
	postgres.Resume()
	o.deliverAll()

	missByChangingPublication(o)
	o.expectEverywhere(f, "missing", exitOperator, ready)

	o.exec("DELETE FROM outbox WHERE aggregate_id = 'skipped'")
	o.succeed("recover")
	o.expectEverywhere(f, "incident", exitOperator, ready)
	o.accept("lost")

	o.dropSlot()
	o.expectEverywhere(f, "slot-missing", exitOperator, notReady)

	o.exec("ALTER TABLE outbox RENAME TO renamed")
	o.expectEverywhere(f, "table-missing", exitOperator, notReady)
}

// waitStalled waits for a stall without making any request that counts as a viewer.
func (f *forwarder) waitStalled(cause string) {
	f.tb.Helper()

	testenv.Eventually(f.tb, stallDeadline, func() error {
		if code, body := f.get("/readyz"); code != http.StatusServiceUnavailable || verdictIn(body) != "stalled" {
			return fmt.Errorf("GET /readyz: %d %s", code, body)
		}

		return nil
	})

	f.WaitLine(`"level":"(WARN|ERROR)".*`+cause, testenv.Timeout)
}

// expectStall is like waitStalled, but then compares all outputs.
func (o *outbox) expectStall(f *forwarder, cause string) {
	o.tb.Helper()

	f.waitStalled(cause)
	o.expectEverywhere(f, "stalled", exitFailed, http.StatusServiceUnavailable)
}

func (o *outbox) signalWALSender(signal syscall.Signal) {
	o.tb.Helper()

	pid, err := strconv.Atoi(o.walsenderPID())
	if err == nil {
		err = syscall.Kill(pid, signal)
	}
	if err != nil {
		o.tb.Fatal(err)
	}
}

func TestStallShowsWithNoOneWatching(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	t.Run("frozen WAL sender", func(t *testing.T) {
		t.Parallel()

		o := newOutboxOn(t, testenv.CopyPostgres(t, nil), testenv.SharedNATS(t))
		f := o.startStreaming()
		o.waitConfirmed()

		o.signalWALSender(syscall.SIGSTOP)
		resume := sync.OnceFunc(func() { o.signalWALSender(syscall.SIGCONT) })
		defer resume()

		o.insert("a", 3)
		o.expectStall(f, "WAL sender")

		resume()
		o.expectAll()
		f.waitReady()
	})

	t.Run("only the replication connection is left", func(t *testing.T) {
		t.Parallel()

		const terminateOthersSQL = `
			SELECT pg_terminate_backend(pid)::text
			FROM pg_stat_activity
			WHERE backend_type = 'client backend' AND datname = $1`

		server := testenv.CopyPostgres(t, nil)
		o := newOutboxOn(t, server, testenv.SharedNATS(t))
		database := o.value("SELECT current_database()")

		f := o.startStreaming()
		o.waitVerdict("delivering", exitOK)

		admin := server.URL("template1")
		testenv.Exec(t, admin, "ALTER DATABASE "+database+" ALLOW_CONNECTIONS false")
		testenv.Query(t, admin, terminateOthersSQL, database)

		f.waitStalled("cannot query PostgreSQL")

		testenv.Exec(t, admin, "ALTER DATABASE "+database+" ALLOW_CONNECTIONS true")
		f.waitLog("the stall is over")
		f.waitReady()
	})

	t.Run("queued rows are locked", func(t *testing.T) {
		t.Parallel()

		o := newOutboxOn(t, testenv.CopyPostgres(t, nil), testenv.SharedNATS(t))
		o.deliverAndStop("a", 3)
		o.succeed("replay", "--aggregate", "order/a")

		// The lock on the index leaves the catalog and the WAL sender alone.
		lock := o.begin("REINDEX INDEX outbox_event_id_key")
		f := o.startStreaming()
		o.expectStall(f, "stalled")

		if err := lock.Rollback(t.Context()); err != nil {
			t.Fatal(err)
		}

		o.waitMessageCount(6)
		f.waitReady()
	})
}

// Before PostgreSQL 17 the setting does not exist, and a locked catalog holds the WAL sender up instead.
func TestAbsentSynchronousStandbyIsAStall(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Analyzing a catalog invalidates pg_internal.init. A new connection then opens every catalog to rebuild that
	// file, and would wait for the lock too: PostgreSQL would really be unreachable.
	server := testenv.CopyPostgres(t, map[string]string{"autovacuum": "off"})
	o := newOutboxOn(t, server, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.waitConfirmed()

	release := func() {
		o.exec("ALTER SYSTEM RESET synchronized_standby_slots")
		server.Reload(t)
	}

	if server.Major() >= 17 {
		o.exec("SELECT pg_create_physical_replication_slot('absent', true)", "ALTER SYSTEM SET synchronized_standby_slots = 'absent'")
		server.Reload(t)
		o.insert("a", 3)
		o.expectStall(f, "synchronized_standby_slots have them")
	} else {
		// The WAL sender reads the publication when it decodes its first row.
		producer := o.connect()
		execInSession(t, producer, "BEGIN; SELECT outbox_append('order', '1', 'placed')")
		lock := o.begin("LOCK TABLE pg_publication_rel")
		execInSession(t, producer, "COMMIT")

		release = func() { execInSession(t, lock.Conn(), "ROLLBACK") }

		f.waitStalled("waits for a lock")

		// A session's first UPDATE of a table reads that catalog too. So whether the leader can store its
		// report depends on the connection that it gets from its pool. Without the report, the command cannot tell.
		command := o.run("status", "--json")
		code := command.Wait(testenv.Timeout)

		if verdict := verdictIn(command.Stdout()); code != exitFailed || (verdict != "stalled" && verdict != "unknown") {
			t.Errorf("status says %s and exits with %d, want stalled or unknown, and %d: %s", verdict, code, exitFailed, command.Stdout())
		}
	}

	if notices := strings.Count(f.Stderr(), "notice from PostgreSQL"); notices > 2 {
		t.Errorf("the notice was logged %d times", notices)
	}

	release()
	o.expectAll()
	f.waitLog("the stall is over")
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
		o := newOutboxOn(t, server, testenv.SharedNATS(t))
		o.exec(fmt.Sprintf(slowToDecode, tables))
		o.insert("a", 1)

		f := o.startStreaming()
		walsender := o.walsenderPID()

		var body string

		testenv.Eventually(t, testenv.Timeout, func() error {
			if _, body = f.get("/readyz"); !decoding.MatchString(body) && !strings.Contains(body, `"delivering"`) {
				return fmt.Errorf("GET /readyz: %s", body)
			}

			return nil
		})

		o.expectAll()
		expectNoOutput(t, f.Program, regexp.MustCompile(`"code":"stalled"|"state":"retrying"`))

		if now := o.walsenderPID(); now != walsender {
			t.Errorf("the WAL sender has changed from %s to %s", walsender, now)
		}

		if decoding.MatchString(body) {
			return
		}

		t.Logf("%d tables were decoded too quickly", tables)
		f.stop()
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

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.expectEverywhere(f, "delivering", exitOK, http.StatusOK)
	walsender := o.walsenderPID()

	if terminated := o.query(terminateOthersSQL); len(terminated) == 0 {
		t.Fatal("the leader has no session to terminate")
	}

	// Only an observation that was made afterwards can show this.
	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.InterestPolicy })
	o.expectEverywhere(f, "no-consumer", exitOperator, http.StatusOK)

	if now := o.walsenderPID(); now != walsender {
		t.Errorf("the WAL sender has changed from %s to %s", walsender, now)
	}
}

func TestLastFailoverOutlastsTheForwarder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := newPair(t, testenv.SharedNATS(t))
	f := p.startStreaming()
	p.insert("kept", 1)
	p.deliverAll()

	// No process is running during the promotion.
	p.failOverLagging(func() {
		p.insert("orphaned", 2)
		p.waitStored(3)
		f.Kill()
	})

	f = p.startStreaming()
	p.waitVerdict("incident", exitOperator)
	p.expectStates([]string{"orphaned", "orphaned"}, "--aggregate", "order/orphaned")

	want := fmt.Sprintf(`from %s \(timeline 1\) to %s \(timeline 2\); the slot (was lost|survived); incident: 2 events orphaned`,
		testenv.AddressOf(t, p.standby.URL("postgres")), testenv.AddressOf(t, p.primary.URL("postgres")))

	f.expectPage("incident", http.StatusOK, "Events have been lost or orphaned", "Last failover", "2 events orphaned")

	testenv.Eventually(t, testenv.Timeout, func() error {
		if _, page := f.get("/"); !regexp.MustCompile(`data-field="text">` + want).MatchString(page) {
			return fmt.Errorf("the page does not match %s", want)
		}

		return nil
	})

	p.accept("orphaned")
	f.stop()

	p.run("status").WaitLine(`last failover +\d{4}-.*, `+want, testenv.Timeout)
}

func TestUsedServerGetsNoConfigurationHint(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	_, nats := o.useProxies()
	f := o.startStreaming()

	// The proxy accepts connections and closes them, which is also what a server with handshake_first does.
	nats.Cut()
	f.WaitLine(`"level":"WARN".*closed the connection.*"hint".*"state":"retrying"`, testenv.Timeout)

	_, document := f.get("/status")
	if output := f.Stderr() + document; regexp.MustCompile(`tls_first|--nats-url`).MatchString(output) {
		t.Errorf("the forwarder doubts its configuration:\n%s", output)
	}
}
