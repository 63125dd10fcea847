package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// pair is an outbox on a primary with a standby. Its URLs name both servers.
type pair struct {
	*outbox
	primary, standby *testenv.Cluster
	link             *testenv.Proxy // from the standby to the primary
}

func newPair(t *testing.T, natsURL string, options ...func(*outbox)) *pair {
	t.Helper()
	opts := devstack.PostgresOptions{Settings: map[string]string{
		"hot_standby_feedback": "on", "wal_receiver_status_interval": "1s", "wal_retrieve_retry_interval": "100ms", "wal_keep_size": "64MB",
	}}
	p := &pair{primary: testenv.NewPostgres(t, opts), standby: testenv.NewPostgres(t, opts)}
	p.outbox = newOutboxOn(t, p.primary, natsURL, options...)
	p.updateStream(shortWindow)
	first := testenv.AddressOf(t, p.databaseURL)
	p.forwarderDatabaseURL = strings.Replace(p.databaseURL, first, first+","+testenv.AddressOf(t, p.standby.URL("postgres")), 1)
	p.databaseURL = p.forwarderDatabaseURL + "&target_session_attrs=read-write"
	baseBackup(t, p.primary, p.standby)
	p.follow()
	return p
}

func stopServer(tb testing.TB, server *testenv.Cluster, mode devstack.StopMode) {
	tb.Helper()
	if err := server.Stop(testenv.Context(tb, testenv.Deadline), mode); err != nil {
		tb.Fatal(err)
	}
}

func startServer(tb testing.TB, server *testenv.Cluster) {
	tb.Helper()
	if err := server.Start(testenv.Context(tb, 2*testenv.Deadline)); err != nil {
		tb.Fatal(err)
	}
}

// baseBackup stops a server and replaces its data by a backup of another one.
func baseBackup(tb testing.TB, from, to *testenv.Cluster) {
	tb.Helper()
	stopServer(tb, to, devstack.StopImmediate)
	command(tb, "rm", "-rf", to.DataDir())
	backup := to.Command(testenv.Context(tb, 2*testenv.Deadline), "pg_basebackup", "-d", from.URL("postgres"), "-D", to.DataDir(), "-Ncfast")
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
	command(tb, "cp", "-a", config, filepath.Join(server.DataDir(), "standby.signal")) // its owner matters, not its content
	startServer(tb, server)
}

// follow lets the stopped standby follow the primary.
func (p *pair) follow() {
	p.tb.Helper()
	p.exec("SELECT pg_create_physical_replication_slot('standby', true)")
	p.link = testenv.NewProxy(p.tb, testenv.AddressOf(p.tb, p.primary.URL("postgres")))
	command(p.tb, "find", filepath.Join(p.standby.DataDir(), "pg_replslot"), "-mindepth", "1", "-delete") // of its time as primary
	settings := "primary_slot_name = standby\nprimary_conninfo = '" + p.link.URL(p.primary.URL("postgres")) + "'\n"
	if p.primary.Major() >= 17 {
		settings += "sync_replication_slots = on\n"
	}
	startInRecovery(p.tb, p.standby, settings)
}

// waitStandby waits until the standby has all that was written so far, and from PostgreSQL 17 on a copy of the slot.
// That takes a running forwarder.
func (p *pair) waitStandby() {
	p.tb.Helper()
	ready := "SELECT pg_last_wal_replay_lsn() >= '" + p.value("SELECT pg_logical_emit_message(true, 'test', '')::text") + "'"
	testenv.Eventually(p.tb, 4*testenv.Deadline, func() error {
		sql := ready
		if p.primary.Major() >= 17 {
			p.exec("SELECT pg_log_standby_snapshot(), pg_current_xact_id()") // the server would take 15 seconds to move the slot on
			sql += " AND EXISTS (SELECT FROM pg_replication_slots WHERE synced AND NOT temporary)"
		}
		if testenv.Query(p.tb, p.standby.URL("postgres"), sql)[0] != "t" {
			return errors.New("the standby is not ready")
		}
		return nil
	})
}

// waitDelivered waits for the slot first: one that is made later begins behind the mark of waitConfirmed.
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

// The servers take turns under load, and the forwarders stay up. Every other primary crashes while its standby lags.
// From PostgreSQL 17 on the slot moves with the primary. Before, the forwarders make a new one.
func TestPromotionsUnderLoadBreakNoPromise(t *testing.T) {
	t.Parallel()
	p := newPair(t, testenv.SharedNATS(t))
	synced, rounds := p.primary.Major() >= 17, 2*testenv.SoakFactor(t)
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
			p.promote()
			baseBackup(t, p.primary, p.standby)
		}
		p.follow()
		l.waitWritten(200)
	}
	l.end()
	p.waitDelivered()
	messages, rows := p.ours(), slices.Sorted(slices.Values(p.rows()))
	p.expectPositionsGrow(messages)
	if !synced { // nothing kept events back whose rows the standby never got
		messages = slices.DeleteFunc(messages, func(m testenv.Message) bool {
			_, hasRow := slices.BinarySearch(rows, m.Header.Get("Outbox-Event-Id"))
			return !hasRow
		})
	}
	p.expectEachRowInOrder(messages)
	for _, f := range forwarders {
		f.waitReady()
	}
	t.Logf("%d promotions on PostgreSQL %d, verify: %+v", rounds, p.primary.Major(), documentOf[verification](p.outbox, 0, "verify"))
}
