package commands

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// waitFinding waits until check, which must succeed, reports a finding.
func waitFinding(o *e2e.Outbox, code string) (finding rules.Finding) {
	o.TB.Helper()

	testenv.Eventually(o.TB, testenv.Timeout, func() error {
		findings := o.Findings("check")

		var found bool
		if finding, found = findings[code]; !found {
			return fmt.Errorf("no %s in %v", code, findings)
		}

		return nil
	})

	return finding
}

func TestCheckFollowsTheSlotThroughASwitchover(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t))
	allHosts := p.ForwarderDatabaseURL

	// A role without pg_monitor must see the standby server, even if the URL does not list it.
	p.Exec("CREATE ROLE forwarder LOGIN REPLICATION", e2e.GrantAllSQL("forwarder"))
	primaryOnly := testenv.WithAddress(t, allHosts, testenv.AddressOf(t, p.Primary.URL("postgres")))
	p.ForwarderDatabaseURL = testenv.WithUser(t, primaryOnly, "forwarder", "")
	waitFinding(p.Outbox, "failover-unknown")

	patroni := testenv.Connect(t, p.Primary.URL("postgres")+"&application_name=Patroni")
	waitFinding(p.Outbox, "failover-patroni")
	if err := patroni.Close(t.Context()); err != nil {
		t.Fatal(err)
	}

	p.ForwarderDatabaseURL = allHosts
	p.StartStreaming()
	p.WaitStandby()

	if p.Primary.Major() >= 17 {
		waitFinding(p.Outbox, "failover-ok")
	} else {
		waitFinding(p.Outbox, "failover-loses-slot")
	}

	waitFinding(p.Outbox, "failover-ahead")

	// The former primary becomes a standby server, and keeps its slot.
	e2e.StopServer(t, p.Primary, devstack.StopFast)
	p.Promote()
	p.Exec("SELECT pg_create_physical_replication_slot('former', true)")

	settings := "primary_slot_name = former\nprimary_conninfo = '" + p.Primary.URL("postgres") + "'\n"
	if p.Primary.Major() >= 17 {
		settings += "sync_replication_slots = on\n"
	}
	e2e.StartInRecovery(t, p.Standby, settings)
	p.WaitDelivered()

	stale := waitFinding(p.Outbox, "failover-stale-slot")
	testenv.Exec(t, p.Standby.URL(testenv.DatabaseName(t, allHosts)), stale.Fix)

	if finding, found := p.Findings("check")["failover-stale-slot"]; found {
		t.Errorf("after its fix: %v", finding)
	}
}

func expectNoFinding(o *e2e.Outbox, code string) {
	o.TB.Helper()

	if finding, found := o.Findings("check")[code]; found {
		o.TB.Errorf("unexpected finding: %v", finding)
	}
}

// The URL lists neither standby server, and neither has a slot.
func TestCheckWarnsUnlessEventsWaitForAStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := e2e.NewSynchronous(t, "a", "replica")
	e2e.ExpectWarning(t, s.Findings("check"), "failover-ahead", "#synchronous-replication)")

	s.Require("a")
	expectNoFinding(s.Outbox, "failover-ahead")

	s.StartStreaming("--wait-for-standby=false")
	e2e.ExpectContains(t, waitFinding(s.Outbox, "failover-ahead").Fix, "without --wait-for-standby=false")
}

func TestBackupsAreNoStandbyServers(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const backupsSQL = "SELECT count(*)::text FROM pg_stat_replication WHERE state = 'backup' OR write_lsn IS NOT NULL AND application_name = 'archiver'"

	s := e2e.NewSynchronous(t)
	s.Exec("SELECT pg_create_physical_replication_slot('archiver', true)")

	tool := func(name string) string { return s.Primary.Command(t.Context(), name).Path }
	url := s.Primary.URL("postgres")

	testenv.Run(t, tool("pg_receivewal"), "-d", url+"&application_name=archiver", "-D", t.TempDir(), "--slot=archiver", "--synchronous")
	testenv.Run(t, tool("pg_basebackup"), "-d", url, "-D", filepath.Join(t.TempDir(), "backup"), "--checkpoint=fast", "--max-rate=32k")
	s.ExpectValue("2", backupsSQL)

	s.StartStreaming()
	expectNoFinding(s.Outbox, "failover-ahead")
}

func TestCheckWarnsOfAReplicaThatIsDown(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	c := e2e.NewNATSCluster(t, func(*jetstream.StreamConfig) {})
	leader := c.Leader()
	expectNoFinding(c.Outbox, "stream-replicas")

	for _, server := range c.Servers {
		if server != leader {
			server.Stop()
			break
		}
	}

	e2e.ExpectContains(t, waitFinding(c.Outbox, "stream-replicas").Message, "2 of the 3 replicas")
}

func TestWidenedColumnNeedsNoMigration(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(`
		CREATE TABLE outbox (
			id             bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
			event_id       uuid DEFAULT gen_random_uuid() UNIQUE,
			aggregate_type text,
			event_type     varchar(12),
			payload        jsonb)`))

	for _, change := range []string{"ALTER event_type TYPE text", "ADD headers jsonb"} {
		o.Exec("ALTER TABLE outbox " + change)
		o.Run("check").WaitExit(e2e.ExitOK, testenv.Timeout)
	}

	o.DropSlot()
	o.Exec("INSERT INTO outbox (aggregate_type, event_type, payload) VALUES ('order', 'OrderPaymentAuthorized', '{}')")
	o.ExpectRecover(e2e.Recovered{Queued: 1})

	o.StartStreaming()
	o.ExpectAll()
}
