package failover

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestTwoPrimariesAreNeverGreen(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	commands := []string{"status", "wait", "verify", "check"}

	p := e2e.NewPair(t, testenv.SharedNATS(t))
	first := p.StartStreaming()
	p.Insert("a", 3)
	p.DeliverAll()
	p.WaitReplayed()

	for _, command := range commands {
		p.Succeed(command)
	}

	first.Stop()
	p.Promote()

	// The forwarder stays on the former primary, which comes first in the URL.
	f := p.Start()
	f.WaitLog("found more than one primary")
	f.WaitMetric(`outbox_cdc_verdict{level="critical",verdict="two-primaries"}`, 1)

	p.WaitVerdict("two-primaries", e2e.ExitOperator)

	for _, command := range commands {
		run := p.Run(command)
		run.WaitExit(e2e.ExitOperator, testenv.Timeout)

		for _, server := range []*testenv.Cluster{p.Primary, p.Standby} {
			e2e.ExpectContains(t, run.Stdout()+run.Stderr(), testenv.AddressOf(t, server.URL("postgres")))
		}
	}

	p.Insert("b", 3)
	p.ExpectAll()

	if state := f.LastState(); state != "streaming" {
		t.Errorf("the forwarder is in the state %s, want streaming", state)
	}

	e2e.StopServer(t, p.Primary, devstack.StopImmediate)
	p.WaitVerdict("delivering", e2e.ExitOK)
}
