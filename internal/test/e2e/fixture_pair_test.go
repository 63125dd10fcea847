package e2e

import (
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file sets up a primary with a physical standby, and fails over between them.

// pair is an outbox on a primary with a standby. Its URLs name both servers.
type pair struct {
	*outbox
	primary *testenv.Cluster
	standby *testenv.Cluster
	link    *testenv.Proxy // Carries the standby's replication connection.
}

func newPair(t *testing.T, natsURL string, options ...func(*outbox)) *pair {
	t.Helper()

	return newPairWith(t, func(primary *testenv.Cluster) *outbox { return newOutboxOn(t, primary, natsURL, options...) })
}

// newPairWith creates the outbox with a function of the caller's.
func newPairWith(t *testing.T, create func(primary *testenv.Cluster) *outbox) *pair {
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

	p.outbox = create(p.primary)
	p.updateStream(shortWindow)

	primaryAddress := testenv.AddressOf(t, p.databaseURL)
	standbyAddress := testenv.AddressOf(t, p.standby.URL("postgres"))
	p.forwarderDatabaseURL = strings.Replace(p.databaseURL, primaryAddress, primaryAddress+","+standbyAddress, 1)
	p.databaseURL = p.forwarderDatabaseURL + "&target_session_attrs=read-write"
	baseBackup(t, p.primary, p.standby)
	p.follow()
	return p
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

	markerLSN := emitMarker(p.tb, p.databaseURL)

	testenv.Eventually(p.tb, walTimeout, func() error {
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

// failOverLagging promotes the standby without the WAL that is written during lag.
func (p *pair) failOverLagging(lag func()) {
	p.tb.Helper()

	p.waitStandby()
	p.failOverUnsynchronized(lag)
}

// failOverUnsynchronized is like failOverLagging, but does not wait for PostgreSQL to synchronize the slot.
func (p *pair) failOverUnsynchronized(lag func()) {
	p.tb.Helper()

	p.waitReplayed()
	p.link.Cut()

	lag()

	stopServer(p.tb, p.primary, devstack.StopImmediate)
	p.promote()
}
