package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestTwoPrimariesAreNeverGreen(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	commands := []string{"status", "wait", "verify", "check"}

	p := newPair(t, testenv.SharedNATS(t))
	first := p.startStreaming()
	p.insert("a", 3)
	p.deliverAll()
	p.waitReplayed()

	for _, command := range commands {
		p.succeed(command)
	}

	first.stop()
	p.promote()

	// The forwarder stays on the former primary, which comes first in the URL.
	f := p.start()
	f.waitLog("found more than one primary")
	f.waitMetric(`outbox_cdc_verdict{level="critical",verdict="two-primaries"}`, 1)

	p.waitVerdict("two-primaries", exitOperator)

	for _, command := range commands {
		run := p.run(command)
		run.WaitExit(exitOperator, testenv.Timeout)

		for _, server := range []*testenv.Cluster{p.primary, p.standby} {
			expectContains(t, run.Stdout()+run.Stderr(), testenv.AddressOf(t, server.URL("postgres")))
		}
	}

	p.insert("b", 3)
	p.expectAll()

	if state := f.lastState(); state != "streaming" {
		t.Errorf("the forwarder is in the state %s, want streaming", state)
	}

	stopServer(t, p.primary, devstack.StopImmediate)
	p.waitVerdict("delivering", exitOK)
}
