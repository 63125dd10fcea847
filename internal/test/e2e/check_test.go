package e2e

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// waitFinding waits until check, which must succeed, reports a finding.
func (o *outbox) waitFinding(code string) (finding rules.Finding) {
	o.tb.Helper()

	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		findings := o.findings("check")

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

	p := newPair(t, testenv.SharedNATS(t))
	allHosts := p.forwarderDatabaseURL

	// A role without pg_monitor must see the standby server, even if the URL does not list it.
	p.exec("CREATE ROLE forwarder LOGIN REPLICATION", grantAllSQL("forwarder"))
	primaryOnly := testenv.WithAddress(t, allHosts, testenv.AddressOf(t, p.primary.URL("postgres")))
	p.forwarderDatabaseURL = testenv.WithUser(t, primaryOnly, "forwarder", "")
	p.waitFinding("failover-unknown")

	patroni := testenv.Connect(t, p.primary.URL("postgres")+"&application_name=Patroni")
	p.waitFinding("failover-patroni")
	if err := patroni.Close(t.Context()); err != nil {
		t.Fatal(err)
	}

	p.forwarderDatabaseURL = allHosts
	p.startStreaming()
	p.waitStandby()

	if p.primary.Major() >= 17 {
		p.waitFinding("failover-ok")
	} else {
		p.waitFinding("failover-loses-slot")
	}

	p.waitFinding("failover-ahead")

	// The former primary becomes a standby server, and keeps its slot.
	stopServer(t, p.primary, devstack.StopFast)
	p.promote()
	p.exec("SELECT pg_create_physical_replication_slot('former', true)")

	settings := "primary_slot_name = former\nprimary_conninfo = '" + p.primary.URL("postgres") + "'\n"
	if p.primary.Major() >= 17 {
		settings += "sync_replication_slots = on\n"
	}
	startInRecovery(t, p.standby, settings)
	p.waitDelivered()

	stale := p.waitFinding("failover-stale-slot")
	testenv.Exec(t, p.standby.URL(testenv.DatabaseName(t, allHosts)), stale.Fix)

	if finding, found := p.findings("check")["failover-stale-slot"]; found {
		t.Errorf("after its fix: %v", finding)
	}
}

func (o *outbox) expectNoFinding(code string) {
	o.tb.Helper()

	if finding, found := o.findings("check")[code]; found {
		o.tb.Errorf("unexpected finding: %v", finding)
	}
}

// The URL lists neither standby server, and neither has a slot.
func TestCheckWarnsUnlessEventsWaitForAStandby(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	s := newSynchronous(t, "a", "replica")
	expectWarning(t, s.findings("check"), "failover-ahead", "#synchronous-replication)")

	s.require("a")
	s.expectNoFinding("failover-ahead")

	s.startStreaming("--wait-for-standby=false")
	expectContains(t, s.waitFinding("failover-ahead").Fix, "without --wait-for-standby=false")
}

func TestBackupsAreNoStandbyServers(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const backupsSQL = "SELECT count(*)::text FROM pg_stat_replication WHERE state = 'backup' OR write_lsn IS NOT NULL AND application_name = 'archiver'"

	s := newSynchronous(t)
	s.exec("SELECT pg_create_physical_replication_slot('archiver', true)")

	tool := func(name string) string { return s.primary.Command(t.Context(), name).Path }
	url := s.primary.URL("postgres")

	testenv.Run(t, tool("pg_receivewal"), "-d", url+"&application_name=archiver", "-D", t.TempDir(), "--slot=archiver", "--synchronous")
	testenv.Run(t, tool("pg_basebackup"), "-d", url, "-D", filepath.Join(t.TempDir(), "backup"), "--checkpoint=fast", "--max-rate=32k")
	s.expectValue("2", backupsSQL)

	s.startStreaming()
	s.expectNoFinding("failover-ahead")
}

func TestCheckWarnsOfAReplicaThatIsDown(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	c := newNATSCluster(t, func(*jetstream.StreamConfig) {})
	leader := c.leader()
	c.expectNoFinding("stream-replicas")

	for _, server := range c.servers {
		if server != leader {
			server.Stop()
			break
		}
	}

	expectContains(t, c.waitFinding("stream-replicas").Message, "2 of the 3 replicas")
}

func TestWidenedColumnNeedsNoMigration(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), withTable(`
		CREATE TABLE outbox (
			id             bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
			event_id       uuid DEFAULT gen_random_uuid() UNIQUE,
			aggregate_type text,
			event_type     varchar(12),
			payload        jsonb)`))

	for _, change := range []string{"ALTER event_type TYPE text", "ADD headers jsonb"} {
		o.exec("ALTER TABLE outbox " + change)
		o.run("check").WaitExit(exitOK, testenv.Timeout)
	}

	o.dropSlot()
	o.exec("INSERT INTO outbox (aggregate_type, event_type, payload) VALUES ('order', 'OrderPaymentAuthorized', '{}')")
	o.expectRecover(recovered{Queued: 1})

	o.startStreaming()
	o.expectAll()
}
