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

// Pair is an outbox on a primary with a standby. Its URLs name both servers.
type Pair struct {
	*Outbox
	Primary *testenv.Cluster
	Standby *testenv.Cluster
	Link    *testenv.Proxy // Carries the standby's replication connection.
}

func NewPair(t *testing.T, natsURL string, options ...func(*Outbox)) *Pair {
	t.Helper()

	return NewPairWith(t, func(primary *testenv.Cluster) *Outbox { return NewOutboxOn(t, primary, natsURL, options...) })
}

// NewPairWith creates the outbox with a function of the caller's.
func NewPairWith(t *testing.T, create func(primary *testenv.Cluster) *Outbox) *Pair {
	t.Helper()

	settings := map[string]string{
		"hot_standby_feedback":         "on",
		"wal_receiver_status_interval": "1s",
		"wal_retrieve_retry_interval":  "100ms",
		"wal_keep_size":                "64MB",
	}
	p := &Pair{
		Primary: testenv.CopyPostgres(t, settings),
		Standby: testenv.CopyPostgres(t, settings),
	}

	p.Outbox = create(p.Primary)
	p.UpdateStream(ShortWindow)

	primaryAddress := testenv.AddressOf(t, p.DatabaseURL)
	standbyAddress := testenv.AddressOf(t, p.Standby.URL("postgres"))
	p.ForwarderDatabaseURL = strings.Replace(p.DatabaseURL, primaryAddress, primaryAddress+","+standbyAddress, 1)
	p.DatabaseURL = p.ForwarderDatabaseURL + "&target_session_attrs=read-write"
	BaseBackup(t, p.Primary, p.Standby)
	p.Follow()
	return p
}

// Follow starts the stopped standby as a replica of the primary.
func (p *Pair) Follow() {
	p.TB.Helper()

	// Remove any slots left over from when this server was the primary.
	Command(p.TB, "find", filepath.Join(p.Standby.DataDir(), "pg_replslot"), "-mindepth", "1", "-delete")
	p.AttachStandby()
}

// AttachStandby is like follow, but leaves the slots of the standby as they are.
func (p *Pair) AttachStandby() {
	p.TB.Helper()

	p.Exec("SELECT pg_create_physical_replication_slot('standby', true)")
	p.Link = testenv.NewProxy(p.TB, testenv.AddressOf(p.TB, p.Primary.URL("postgres")))

	settings := "primary_slot_name = standby\nprimary_conninfo = '" + p.Link.URL(p.Primary.URL("postgres")) + "'\n"
	if p.Primary.Major() >= 17 {
		settings += "sync_replication_slots = on\n"
	}

	StartInRecovery(p.TB, p.Standby, settings)
}

// WaitStandby waits until the standby has replayed all WAL written so far. On PostgreSQL 17 and
// later it also waits for the slot to be synchronized, which requires a running forwarder.
func (p *Pair) WaitStandby() {
	p.TB.Helper()

	const slotSyncedSQL = "SELECT EXISTS (SELECT FROM pg_replication_slots WHERE synced AND NOT temporary)"

	if p.Primary.Major() >= 17 {
		testenv.Eventually(p.TB, 4*testenv.Timeout, func() error {
			// The slot advances at standby snapshots, which the server only logs every 15 seconds.
			p.Exec("SELECT pg_log_standby_snapshot(), pg_current_xact_id()")
			if testenv.Query(p.TB, p.Standby.URL("postgres"), slotSyncedSQL)[0] != "t" {
				return errors.New("the slot is not synchronized")
			}
			return nil
		})
	}

	p.WaitReplayed()
}

// WaitReplayed waits until the standby has replayed all WAL written so far.
func (p *Pair) WaitReplayed() {
	p.TB.Helper()

	const replayedSQL = "SELECT pg_last_wal_replay_lsn() >= $1::text::pg_lsn"

	markerLSN := EmitMarker(p.TB, p.DatabaseURL)

	testenv.Eventually(p.TB, walTimeout, func() error {
		if testenv.Query(p.TB, p.Standby.URL("postgres"), replayedSQL, markerLSN)[0] != "t" {
			return fmt.Errorf("the standby has not replayed %s", markerLSN)
		}
		return nil
	})
}

// WaitDelivered is like WaitConfirmed, but first waits for the slot to exist.
func (p *Pair) WaitDelivered() {
	p.TB.Helper()

	p.ExpectValue("1", "SELECT count(*)::text FROM pg_replication_slots WHERE slot_name = '"+p.Slot+"'")
	p.WaitConfirmed()
}

func (p *Pair) Promote() {
	p.TB.Helper()

	testenv.Exec(p.TB, p.Standby.URL("postgres"), "SELECT pg_promote()")
	p.Primary, p.Standby = p.Standby, p.Primary
}

// FailOverLagging promotes the standby without the WAL that is written during lag.
func (p *Pair) FailOverLagging(lag func()) {
	p.TB.Helper()

	p.WaitStandby()
	p.FailOverUnsynchronized(lag)
}

// FailOverUnsynchronized is like FailOverLagging, but does not wait for PostgreSQL to synchronize the slot.
func (p *Pair) FailOverUnsynchronized(lag func()) {
	p.TB.Helper()

	p.WaitReplayed()
	p.Link.Cut()

	lag()

	StopServer(p.TB, p.Primary, devstack.StopImmediate)
	p.Promote()
}

// CopySlot copies the slot's files to the standby, and restarts it.
func (p *Pair) CopySlot() {
	p.TB.Helper()

	p.Exec("CHECKPOINT")
	StopServer(p.TB, p.Standby, devstack.StopFast)

	slotDir := filepath.Join(p.Primary.DataDir(), "pg_replslot", p.Slot)
	Command(p.TB, "cp", "-a", slotDir, filepath.Join(p.Standby.DataDir(), "pg_replslot"))

	StartServer(p.TB, p.Standby)
}
