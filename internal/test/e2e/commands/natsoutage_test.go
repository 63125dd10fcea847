package commands

import (
	"fmt"
	"regexp"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

var (
	retryMessage = regexp.MustCompile("waiting for NATS")

	// connectionHints lead nowhere while the connection works.
	connectionHints = regexp.MustCompile(`\(-js\)|check connection`)
)

// expectCommandsToOutlast starts commands during an outage, and ends it once each of them is retrying.
func expectCommandsToOutlast(o *e2e.Outbox, endOutage func(), commands ...[]string) {
	o.TB.Helper()

	var running []*testenv.Program
	for _, args := range commands {
		running = append(running, o.Run(args...))
	}
	for _, p := range running {
		p.WaitLine(retryMessage.String(), testenv.Timeout)
	}

	endOutage()

	for _, p := range running {
		p.WaitExit(e2e.ExitOK, 4*testenv.Timeout)
	}
}

func TestCommandsOutlastAnElection(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	c := e2e.NewNATSCluster(t, func(*jetstream.StreamConfig) {})
	c.StartStreaming()
	c.Insert("before", 5)
	ids := c.Rows()
	c.WaitConfirmed()

	// The survivor is a follower, because a leader would go on responding for a while.
	stopped := []*testenv.NATSServer{c.Leader(), c.Servers["n1"]}
	if stopped[0] == stopped[1] {
		stopped[1] = c.Servers["n2"]
	}
	for _, server := range stopped {
		server.Kill()
	}
	c.Insert("during", 1)

	for p, code := range map[*testenv.Program]int{
		c.Run("status"):                     e2e.ExitFailed,
		c.Run("check"):                      e2e.ExitOperator,
		c.Run("show", "--event-id", ids[0]): e2e.ExitFailed,
	} {
		p.WaitExit(code, testenv.Timeout)
		e2e.ExpectContains(t, p.Stdout()+p.Stderr(), "electing a leader")
		e2e.ExpectNoOutput(t, p, connectionHints)
		e2e.ExpectNoOutput(t, p, retryMessage)
	}

	restart := func() {
		for _, server := range stopped {
			server.Start()
		}
	}
	expectCommandsToOutlast(c.Outbox, restart,
		[]string{"wait", "--timeout", "100s"},
		[]string{"verify"},
		[]string{"setup"},
		[]string{"recover"},
		[]string{"prune", "--retention", "1h"})

	c.ExpectAll()
}

func TestCommandsOutlastARestartOfNATS(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t)
	o := e2e.NewOutbox(t, server.URL())
	o.StartStreaming()
	o.Insert("a", 3)
	ids := o.Rows()
	o.WaitConfirmed()

	server.Stop()
	expectCommandsToOutlast(o, server.Start,
		[]string{"wait"},
		[]string{"setup"},
		[]string{"slot", "create"},
		[]string{"dead-letter", "retry", "--all"},
		[]string{"replay", "--event-id", ids[0]})

	o.Succeed("wait")
	if got := o.OpenStream().CachedInfo().State.Msgs; got != 4 {
		t.Errorf("the stream has %d messages, want 3 events and 1 replayed copy", got)
	}

	// After its timeout, wait goes by the receipts.
	server.Stop()
	o.Succeed("wait", "--timeout", "3s")
}

// On nats-server 2.14.0 to 2.15.2, a stream is like this after it has been restored, and then scaled to one
// replica and back. Here, a subject mapping diverts the messages to a subscriber that never responds.
func TestSilentStreamNamesItsLeader(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const name = "server_name: n7"

	server := testenv.NATS(t, name)
	o := e2e.NewOutbox(t, server.URL())
	f := o.StartStreaming("--ack-timeout", "1s")

	o.Answer("void.>", func(int64) []byte { return nil })
	server.Reload(name, fmt.Sprintf(`mappings { "%s.>": "void.>" }`, o.Stream))
	o.Insert("a", 3)

	f.WaitLine("restart nats-server n7", testenv.Timeout)
	o.WaitVerdict("stalled", e2e.ExitFailed)

	for p, code := range map[*testenv.Program]int{o.Run("status"): e2e.ExitFailed, o.Run("check"): e2e.ExitOperator} {
		p.WaitExit(code, testenv.Timeout)
		e2e.ExpectContains(t, p.Stdout()+p.Stderr(), "its leader n7", "restart nats-server n7")
		e2e.ExpectNoOutput(t, p, connectionHints)
	}

	// A reload alone does not remove a mapping.
	server.Reload(name)
	server.Stop()
	server.Start()
	o.ExpectAll()
}
