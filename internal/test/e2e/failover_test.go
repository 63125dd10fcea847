package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// pair is an outbox on a primary with a standby. Its URLs name both servers.
type pair struct {
	*outbox
	primary *testenv.Cluster
	standby *testenv.Cluster
	link    *testenv.Proxy // Carries the standby's replication connection.
}

func newPair(t *testing.T, natsURL string, options ...func(*outbox)) *pair {
	t.Helper()

	settings := map[string]string{
		"hot_standby_feedback":         "on",
		"wal_receiver_status_interval": "1s",
		"wal_retrieve_retry_interval":  "100ms",
		"wal_keep_size":                "64MB",
	}
	p := &pair{
		primary: testenv.CopyPostgres(t, settings),
		standby: testenv.CopyPostgres(t, settings),
	}

	p.outbox = newOutboxOn(t, p.primary, natsURL, options...)
	p.updateStream(shortWindow)

	primaryAddress := testenv.AddressOf(t, p.databaseURL)
	standbyAddress := testenv.AddressOf(t, p.standby.URL("postgres"))
	p.forwarderDatabaseURL = strings.Replace(p.databaseURL, primaryAddress, primaryAddress+","+standbyAddress, 1)
	p.databaseURL = p.forwarderDatabaseURL + "&target_session_attrs=read-write"
	baseBackup(t, p.primary, p.standby)
	p.follow()
	return p
}

func stopServer(tb testing.TB, server *testenv.Cluster, mode devstack.StopMode) {
	tb.Helper()

	if err := server.Stop(testenv.Context(tb, testenv.Timeout), mode); err != nil {
		tb.Fatal(err)
	}
}

func startServer(tb testing.TB, server *testenv.Cluster) {
	tb.Helper()

	if err := server.Start(testenv.Context(tb, 2*testenv.Timeout)); err != nil {
		tb.Fatal(err)
	}
}

// baseBackup stops the server to and replaces its data directory with a base backup of from.
func baseBackup(tb testing.TB, from, to *testenv.Cluster) {
	tb.Helper()

	stopServer(tb, to, devstack.StopImmediate)
	command(tb, "rm", "-rf", to.DataDir())

	backup := to.Command(testenv.Context(tb, 2*testenv.Timeout), "pg_basebackup",
		"-d", from.URL("postgres"), "-D", to.DataDir(), "--no-sync", "--checkpoint=fast")
	if out, err := backup.CombinedOutput(); err != nil {
		tb.Fatalf("pg_basebackup: %v: %s", err, out)
	}
}

// startInRecovery starts a stopped server as a standby, with these settings.
func startInRecovery(tb testing.TB, server *testenv.Cluster, settings string) {
	tb.Helper()

	config := filepath.Join(server.DataDir(), "postgresql.auto.conf")
	if err := os.WriteFile(config, []byte(settings), 0o600); err != nil {
		tb.Fatal(err)
	}

	// Copying gives the signal file the right owner. Its content is ignored.
	command(tb, "cp", "-a", config, filepath.Join(server.DataDir(), "standby.signal"))
	startServer(tb, server)
}

// follow starts the stopped standby as a replica of the primary.
func (p *pair) follow() {
	p.tb.Helper()

	// Remove any slots left over from when this server was the primary.
	command(p.tb, "find", filepath.Join(p.standby.DataDir(), "pg_replslot"), "-mindepth", "1", "-delete")
	p.attachStandby()
}

// attachStandby is like follow, but leaves the slots of the standby as they are.
func (p *pair) attachStandby() {
	p.tb.Helper()

	p.exec("SELECT pg_create_physical_replication_slot('standby', true)")
	p.link = testenv.NewProxy(p.tb, testenv.AddressOf(p.tb, p.primary.URL("postgres")))

	settings := "primary_slot_name = standby\nprimary_conninfo = '" + p.link.URL(p.primary.URL("postgres")) + "'\n"
	if p.primary.Major() >= 17 {
		settings += "sync_replication_slots = on\n"
	}

	startInRecovery(p.tb, p.standby, settings)
}

// waitStandby waits until the standby has replayed all WAL written so far. On PostgreSQL 17 and
// later it also waits for the slot to be synchronized, which requires a running forwarder.
func (p *pair) waitStandby() {
	p.tb.Helper()

	const slotSyncedSQL = "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE synced AND NOT temporary)"

	if p.primary.Major() >= 17 {
		testenv.Eventually(p.tb, 4*testenv.Timeout, func() error {
			// The slot advances at standby snapshots, which the server only logs every 15 seconds.
			p.exec("SELECT pg_log_standby_snapshot(), pg_current_xact_id()")
			if testenv.Query(p.tb, p.standby.URL("postgres"), slotSyncedSQL)[0] != "t" {
				return errors.New("the slot is not synchronized")
			}
			return nil
		})
	}

	p.waitReplayed()
}

// waitReplayed waits until the standby has replayed all WAL written so far.
func (p *pair) waitReplayed() {
	p.tb.Helper()

	const replayedSQL = "SELECT pg_last_wal_replay_lsn() >= $1::text::pg_lsn"

	markerLSN := p.value(emitMarkerSQL)

	testenv.Eventually(p.tb, 4*testenv.Timeout, func() error {
		if testenv.Query(p.tb, p.standby.URL("postgres"), replayedSQL, markerLSN)[0] != "t" {
			return fmt.Errorf("the standby has not replayed %s", markerLSN)
		}
		return nil
	})
}

// waitDelivered is like waitConfirmed, but first waits for the slot to exist.
func (p *pair) waitDelivered() {
	p.tb.Helper()

	p.expectValue("1", "SELECT count(*)::text FROM pg_replication_slots WHERE slot_name = '"+p.slot+"'")
	p.waitConfirmed()
}

func (p *pair) promote() {
	p.tb.Helper()

	testenv.Exec(p.tb, p.standby.URL("postgres"), "SELECT pg_promote()")
	p.primary, p.standby = p.standby, p.primary
}

// expectFailoverLogged checks the logs of a promotion that has started the given timeline.
func (p *pair) expectFailoverLogged(forwarders []*forwarder, timeline int, slotSurvives bool) {
	p.tb.Helper()

	change := fmt.Sprintf(`"old_primary":"%s","new_primary":"%s","old_timeline":%d,"timeline":%d,`,
		testenv.AddressOf(p.tb, p.standby.URL("postgres")),
		testenv.AddressOf(p.tb, p.primary.URL("postgres")),
		timeline-1, timeline)

	// Only the first forwarder to connect is certain to see what became of the slot.
	outcome := `"slot_outcome":"lost"`
	if slotSurvives {
		outcome = `"slot_outcome":"survived"`
	}

	for _, f := range forwarders {
		f.WaitLine(`"failover detected".*`+change, 2*testenv.Timeout)
	}

	var logs string
	testenv.Eventually(p.tb, 2*testenv.Timeout, func() error {
		logs = forwarders[0].Stderr() + forwarders[1].Stderr()
		if !regexp.MustCompile(`"failover complete".*` + change).MatchString(logs) {
			return errors.New("no forwarder has logged the summary")
		}

		queued := sumOfAttribute(logs, "recovered", "queued")
		if recovered := sumOfAttribute(logs, "failover complete", "events_recovered"); recovered != queued {
			return fmt.Errorf("recover has queued %d events, but the summaries report %d", queued, recovered)
		}

		return nil
	})

	for _, f := range forwarders {
		if log := f.Stderr(); strings.Count(log, `"msg":"recovered"`) > strings.Count(log, `"msg":"slot replaced"`) {
			p.tb.Error("a forwarder has logged a recovery without replacing the slot")
		}
	}

	if !regexp.MustCompile(change + ".*" + outcome).MatchString(logs) {
		p.tb.Errorf("no forwarder has logged %s", outcome)
	}

	if noise := regexp.MustCompile(`.*(tls error|ValidateConnect|dial error).*`).FindString(logs); noise != "" {
		p.tb.Errorf("a forwarder has logged the driver's words: %s", noise)
	}

	// Only orphaned events need an operator.
	for line := range strings.Lines(logs) {
		callsOperator := strings.Contains(line, `"level":"ERROR"`) || strings.Contains(line, `"hint":"outbox-cdc recover`)
		if callsOperator && !strings.Contains(line, `"code":"incident"`) {
			p.tb.Errorf("a forwarder has called for an operator: %s", line)
		}
	}
}

// sumOfAttribute adds up the values of a numeric attribute in the JSON log records with a message.
func sumOfAttribute(logs, message, name string) (sum int) {
	attribute := regexp.MustCompile(`"msg":"` + message + `".*"` + name + `":(\d+)`)

	for _, match := range attribute.FindAllStringSubmatch(logs, -1) {
		value, _ := strconv.Atoi(match[1]) // The pattern matches only digits.
		sum += value
	}

	return sum
}

// withRows returns the messages whose rows exist, which excludes transactions lost in a failover.
func (o *outbox) withRows(messages []testenv.Message) []testenv.Message {
	o.tb.Helper()

	rows := slices.Sorted(slices.Values(o.rows()))

	return slices.DeleteFunc(slices.Clone(messages), func(m testenv.Message) bool {
		_, hasRow := slices.BinarySearch(rows, m.Header.Get("Outbox-Event-Id"))
		return !hasRow
	})
}

// idsWithoutRows returns the event IDs of the messages that withRows omits.
func (o *outbox) idsWithoutRows(messages []testenv.Message) (ids []string) {
	o.tb.Helper()

	rows := slices.Sorted(slices.Values(o.rows()))

	for _, m := range messages {
		id := m.Header.Get("Outbox-Event-Id")
		if _, hasRow := slices.BinarySearch(rows, id); !hasRow {
			ids = append(ids, id)
		}
	}

	return ids
}

// acceptOrphans checks that exactly these events, if any, are an incident, and accepts it.
func (o *outbox) acceptOrphans(ids []string) {
	o.tb.Helper()

	if len(ids) > 0 {
		got := documentOf[incidentReport](o, exitOperator, "verify").Incidents
		if len(got) != 1 || got[0].Kind != "orphaned" {
			o.tb.Fatalf("verify reports the incidents %+v, want only orphaned events", got)
		}
		if !slices.Equal(got[0].EventIDs, ids) {
			o.tb.Fatalf("the incident names %s, want %s", summary(got[0].EventIDs), summary(ids))
		}

		o.succeed("accept", "incidents", "--yes")
	}

	o.waitVerdict("delivering", exitOK)
}

// The servers swap roles under load while the forwarders keep running. Rounds alternate between a
// clean switchover and a crash with replication lag. On PostgreSQL 17 and later the slot fails
// over; on older versions the forwarders recreate it.
//
//test:slow
func TestPromotionsUnderLoadBreakNoGuarantee(t *testing.T) {
	t.Parallel()

	p := newPair(t, testenv.SharedNATS(t))
	synced := p.primary.Major() >= 17
	rounds := 2 * testenv.SoakFactor(t)

	recoverFlag := fmt.Sprint("--recover=", !synced)
	forwarders := []*forwarder{p.startStreaming(recoverFlag), p.startStandby(recoverFlag)}

	l := p.startLoad(2)
	for round := range rounds {
		if synced {
			p.exec("ALTER SYSTEM SET synchronized_standby_slots = standby", "SELECT pg_reload_conf()")
		}

		p.waitDelivered()
		p.waitStandby()

		if round%2 == 0 {
			stopServer(t, p.primary, devstack.StopFast)
			p.promote()
		} else {
			p.link.Cut()
			l.waitWritten(200)
			stopServer(t, p.primary, devstack.StopImmediate)

			// Otherwise the last receipt could reach the new primary, and hide orphaned events from the log.
			waitUntilNoneStreams(t, forwarders)
			p.promote()
			baseBackup(t, p.primary, p.standby)
		}

		p.follow()
		p.expectFailoverLogged(forwarders, round+2, synced)
		l.waitWritten(200)
	}

	l.end()
	p.waitDelivered()

	messages := p.published()
	p.expectIncreasingPositions(messages)

	// Without synchronized_standby_slots, the stream may hold events whose rows were never replicated.
	orphans := p.idsWithoutRows(messages)
	if !synced {
		messages = p.withRows(messages)
	}

	p.expectEachRowInOrder(messages)

	for _, f := range forwarders {
		f.waitReady()
	}

	p.acceptOrphans(orphans)
	report := documentOf[verification](p.outbox, exitOK, "verify")

	logs := forwarders[0].Stderr() + forwarders[1].Stderr()
	if orphaned := sumOfAttribute(logs, "failover complete", "events_orphaned"); orphaned != len(orphans) {
		t.Errorf("the logs report %d orphaned events, but %d messages have no row", orphaned, len(orphans))
	}

	t.Logf("%d promotions on PostgreSQL %d, verify: %+v", rounds, p.primary.Major(), report)
}

func waitUntilNoneStreams(tb testing.TB, forwarders []*forwarder) {
	tb.Helper()

	testenv.Eventually(tb, testenv.Timeout, func() error {
		if slices.ContainsFunc(forwarders, func(f *forwarder) bool { return f.lastState() == "streaming" }) {
			return errors.New("a forwarder is still streaming")
		}
		return nil
	})
}

//test:slow
func TestObservingDrillRemovesOrNamesItsSlots(t *testing.T) {
	t.Parallel()

	const drillSlotsSQL = "SELECT count(*)::text FROM pg_replication_slots WHERE slot_name LIKE 'outbox_cdc_drill%'"

	p := newPair(t, testenv.SharedNATS(t))

	// The former primary is back before the drill ends.
	report := p.drillSwitchover(func() { startInRecovery(t, p.standby, "") })
	if slots := testenv.Query(t, p.standby.URL("postgres"), drillSlotsSQL)[0]; slots != "0" || len(report.Leftovers) > 0 {
		t.Errorf("%s slots remain on the former primary: %+v", slots, report)
	}

	stopServer(t, p.standby, devstack.StopFast)
	p.follow()

	// The former primary stays down.
	report = p.drillSwitchover(func() {})
	formerURL := p.standby.URL("postgres")
	if len(report.Leftovers) != 1 || report.Leftovers[0].Server != testenv.AddressOf(t, formerURL) {
		t.Fatalf("the former primary is not named: %+v", report)
	}

	startInRecovery(t, p.standby, "")
	testenv.Exec(t, formerURL, report.Leftovers[0].Statement)
	if slots := testenv.Query(t, formerURL, drillSlotsSQL)[0]; slots != "0" {
		t.Errorf("%s slots remain after %s", slots, report.Leftovers[0].Statement)
	}
}

type drillReport struct {
	Failovers []struct {
		SlotSurvived bool `json:"slot_survived"`
	}
	Caveat    string
	Leftovers []struct{ Server, Statement string }
}

// drillSwitchover swaps the servers' roles under an observing drill.
func (p *pair) drillSwitchover(afterPromotion func()) (report drillReport) {
	p.tb.Helper()

	drill := p.run("drill", "--observe", "--duration", "1h", "--json")
	drill.WaitLine("stands by", 2*testenv.Timeout)

	// A fast shutdown sends all WAL to a connected standby server.
	p.expectValue("1", "SELECT count(*)::text FROM pg_replication_slots WHERE slot_name = 'standby' AND active")
	stopServer(p.tb, p.primary, devstack.StopFast)
	drill.WaitLine("no events since", testenv.Timeout)

	p.promote()
	afterPromotion()
	drill.WaitLine("[AB] delivers", 2*testenv.Timeout)

	drill.Signal(syscall.SIGINT)
	drill.WaitLine("Failover from", 2*testenv.Timeout)
	drill.WaitExit(exitOK, testenv.Timeout)

	if err := json.Unmarshal([]byte(drill.Stdout()), &report); err != nil {
		p.tb.Fatal(err)
	}
	if len(report.Failovers) != 1 || report.Caveat == "" {
		p.tb.Fatalf("want one failover and a caveat: %+v", report)
	}
	if canSurvive := p.primary.Major() >= 17; report.Failovers[0].SlotSurvived && !canSurvive {
		p.tb.Error("the slot is reported to have survived")
	}

	return report
}
