package e2e

import (
	"fmt"
	"regexp"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

var (
	retryMessage = regexp.MustCompile("waiting for NATS")

	// connectionHints lead nowhere while the connection works.
	connectionHints = regexp.MustCompile(`\(-js\)|check connection`)
)

// expectCommandsToOutlast starts commands during an outage, and ends it once each of them is retrying.
func (o *outbox) expectCommandsToOutlast(endOutage func(), commands ...[]string) {
	o.tb.Helper()

	var running []*testenv.Program
	for _, args := range commands {
		running = append(running, o.run(args...))
	}
	for _, p := range running {
		p.WaitLine(retryMessage.String(), testenv.Timeout)
	}

	endOutage()

	for _, p := range running {
		p.WaitExit(exitOK, 4*testenv.Timeout)
	}
}

func TestCommandsOutlastAnElection(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	c := newNATSCluster(t, func(*jetstream.StreamConfig) {})
	c.startStreaming()
	c.insert("before", 5)
	ids := c.rows()
	c.waitConfirmed()

	// The survivor is a follower, because a leader would go on responding for a while.
	stopped := []*testenv.NATSServer{c.leader(), c.servers["n1"]}
	if stopped[0] == stopped[1] {
		stopped[1] = c.servers["n2"]
	}
	for _, server := range stopped {
		server.Kill()
	}
	c.insert("during", 1)

	for p, code := range map[*testenv.Program]int{
		c.run("status"):                     exitFailed,
		c.run("check"):                      exitOperator,
		c.run("show", "--event-id", ids[0]): exitFailed,
	} {
		p.WaitExit(code, testenv.Timeout)
		expectContains(t, p.Stdout()+p.Stderr(), "electing a leader")
		expectNoOutput(t, p, connectionHints)
		expectNoOutput(t, p, retryMessage)
	}

	restart := func() {
		for _, server := range stopped {
			server.Start()
		}
	}
	c.expectCommandsToOutlast(restart,
		[]string{"wait", "--timeout", "100s"},
		[]string{"verify"},
		[]string{"setup"},
		[]string{"recover"},
		[]string{"prune", "--retention", "1h"})

	c.expectAll()
}

func TestCommandsOutlastARestartOfNATS(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t)
	o := newOutbox(t, server.URL())
	o.startStreaming()
	o.insert("a", 3)
	ids := o.rows()
	o.waitConfirmed()

	server.Stop()
	o.expectCommandsToOutlast(server.Start,
		[]string{"wait"},
		[]string{"setup"},
		[]string{"slot", "create"},
		[]string{"dead-letter", "retry", "--all"},
		[]string{"replay", "--event-id", ids[0]})

	o.succeed("wait")
	if got := o.openStream().CachedInfo().State.Msgs; got != 4 {
		t.Errorf("the stream has %d messages, want 3 events and 1 replayed copy", got)
	}

	// After its timeout, wait goes by the receipts.
	server.Stop()
	o.succeed("wait", "--timeout", "3s")
}

// On nats-server 2.14.0 to 2.15.2, a stream is like this after it has been restored, and then scaled to one
// replica and back. Here, a subject mapping diverts the messages to a subscriber that never responds.
func TestSilentStreamNamesItsLeader(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const name = "server_name: n7"

	server := testenv.NATS(t, name)
	o := newOutbox(t, server.URL())
	f := o.startStreaming("--ack-timeout", "1s")

	o.answer("void.>", func(int64) []byte { return nil })
	server.Reload(name, fmt.Sprintf(`mappings { "%s.>": "void.>" }`, o.stream))
	o.insert("a", 3)

	f.WaitLine("restart nats-server n7", testenv.Timeout)
	o.waitVerdict("stalled", exitFailed)

	for p, code := range map[*testenv.Program]int{o.run("status"): exitFailed, o.run("check"): exitOperator} {
		p.WaitExit(code, testenv.Timeout)
		expectContains(t, p.Stdout()+p.Stderr(), "its leader n7", "restart nats-server n7")
		expectNoOutput(t, p, connectionHints)
	}

	// A reload alone does not remove a mapping.
	server.Reload(name)
	server.Stop()
	server.Start()
	o.expectAll()
}
