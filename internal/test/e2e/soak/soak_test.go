//go:build soak

package soak

import (
	"flag"
	"fmt"
	"regexp"
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

var soakDuration = flag.Duration("soak-duration", 30*time.Minute, "how long the soak test injects faults")

const (
	// soakRetention is far longer than maxRollback, so a power failure never hits a pruned row.
	soakRetention = time.Minute
	maxRollback   = 3 * time.Second

	// maxFaultDuration lets some faults end before a takeover, and some after it.
	maxFaultDuration = 15 * time.Second

	// stallDuration is how long a half-open connection outlasts its fault.
	stallDuration = 2 * time.Second

	// recoveryTimeout is how long the chain may need to handle new events after a fault.
	recoveryTimeout = 4 * time.Minute
)

func TestSoakLosesRepeatsAndLeaksNothing(t *testing.T) {
	t.Logf("duration %s", *soakDuration)

	t.Run("all faults", func(t *testing.T) {
		t.Parallel()

		c := newChain(t)
		c.soak(slices.Concat(c.forwarders.faults(), c.consumers.faults()), c.systemFaults())
	})

	// Most other faults end the leader's session, and would free whatever has accumulated in it.
	t.Run("consumer faults", func(t *testing.T) {
		t.Parallel()

		c := newChain(t)
		c.soak(c.consumers.faults(), nil)
	})
}

// soak injects faults under load, and then checks the events and the resource usage. Each round has
// a process fault, and about every second one a system fault as well.
func (c *chain) soak(processFaults, systemFaults []chainFault) {
	stopProducers := c.startProducers()
	c.waitFlowing()

	random := testenv.Random(c.TB)
	processDeck := &deck{random: random, faults: processFaults}
	systemDeck := &deck{random: random, faults: systemFaults}

	// These have a source of their own, so that a seed's other faults do not depend on them.
	extraRandom := testenv.Random(c.TB)

	usage := newUsage(c, *soakDuration)
	for usage.elapsed() < *soakDuration {
		round := []chainFault{processDeck.draw()}
		if len(systemFaults) > 0 && random.IntN(2) == 0 {
			round = append(round, systemDeck.draw())
		}
		duration := random.Duration(maxFaultDuration)

		c.TB.Logf("%s: %v for %s", usage.elapsed().Round(time.Second), round, duration.Round(time.Millisecond))
		c.survive(round, duration)

		switch extraRandom.IntN(6) {
		case 0:
			c.stallConsumers()
		case 1:
			c.replayRecentEvents()
		}

		// A leak shows only in a process that both lives long and does the work.
		c.handOver(c.forwarders.mortal, c.forwarders.steady)
		usage.observe()
	}

	stopProducers()
	c.TB.Logf("log of the steady forwarder: %v", countMessages(c.forwarders.steady))
	usage.expectFlat()
	c.expectEachEventOnce()
	c.WaitVerdict("delivering", e2e.ExitOK)
}

var logMessage = regexp.MustCompile(`"level":"(\w+)","msg":"([^"]*)"`)

// countMessages summarizes a log, to show what the faults have caused.
func countMessages(n *e2e.Node) map[string]int {
	counts := map[string]int{}
	for _, match := range logMessage.FindAllStringSubmatch(n.Stderr(), -1) {
		counts[match[1]+" "+match[2]]++
	}

	return counts
}

// chainFault is a fault and the service whose process it affects, if any.
type chainFault struct {
	e2e.Fault
	service *service
}

func (f chainFault) String() string {
	if f.service == nil {
		return f.Name
	}

	return fmt.Sprintf("%s (%s)", f.Name, f.service.name)
}

// endsProcess reports whether the victim exits, and has to be restarted.
func (f chainFault) endsProcess() bool {
	return f.Takeover && f.End == nil
}

// deck deals faults in random order, each of them once before any is repeated.
type deck struct {
	random    testenv.Generator
	faults    []chainFault
	remaining []int
}

func (d *deck) draw() chainFault {
	if len(d.remaining) == 0 {
		d.remaining = d.random.Perm(len(d.faults))
	}

	next := d.faults[d.remaining[0]]
	d.remaining = d.remaining[1:]

	return next
}

// faults returns those that affect one process of the service.
func (s *service) faults() (all []chainFault) {
	cut := e2e.Fault{
		Name: "refused connections",
		Begin: func(_ *e2e.System, n *e2e.Node) {
			n.Postgres.Cut()
			n.NATS.Cut()
		},
		End: func(_ *e2e.System, n *e2e.Node) {
			n.Postgres.Heal()
			n.NATS.Heal()
		},
	}

	for _, f := range append(slices.Clone(e2e.ForwarderFaults), cut) {
		if s.name == "forwarder" || f.Name != "terminated walsender" {
			all = append(all, chainFault{Fault: f, service: s})
		}
	}

	return all
}

// systemFaults affect a server or the slot.
func (c *chain) systemFaults() (all []chainFault) {
	dataFaults := []e2e.Fault{
		{Name: "dropped slot", Begin: func(*e2e.System, *e2e.Node) { c.DropSlot() }},
		{Name: "advanced slot", Begin: func(*e2e.System, *e2e.Node) { c.missEvents() }},
		{Name: "NATS power failure", Begin: func(*e2e.System, *e2e.Node) { c.rollBackStream() }},
	}

	for _, f := range slices.Concat(e2e.ServerFaults, dataFaults) {
		all = append(all, chainFault{Fault: f})
	}

	return all
}

// missEvents advances the slot past events that no forwarder has read.
func (c *chain) missEvents() {
	const (
		terminateSQL = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = $1"
		advanceSQL   = "SELECT pg_replication_slot_advance($1, pg_current_wal_lsn())"
	)

	for _, n := range c.forwarders.nodes() {
		n.Postgres.Cut()
	}
	e2e.Pause(c.TB.Context(), time.Second)

	testenv.Eventually(c.TB, testenv.Timeout, func() error {
		c.Query(terminateSQL, c.Slot)

		_, err := testenv.TryQuery(c.TB.Context(), c.DatabaseURL, advanceSQL, c.Slot)
		return err
	})

	for _, n := range c.forwarders.nodes() {
		n.Postgres.Heal()
	}
}

// rollBackStream makes JetStream forget its most recent messages and acknowledgements.
func (c *chain) rollBackStream() {
	snapshot := testenv.SnapshotStores(c.TB, c.Server)
	e2e.Pause(c.TB.Context(), maxRollback)
	snapshot.PowerFailure()
}

// stallConsumers stops both processes for 3 seconds out of every 3.5. They have to make progress even so.
func (c *chain) stallConsumers() {
	const stalls = 5

	c.TB.Log("stalled consumers")

	signalFor := func(signal syscall.Signal, duration time.Duration) {
		for _, n := range c.consumers.nodes() {
			n.Signal(signal)
		}

		e2e.Pause(c.TB.Context(), duration)
	}

	for range stalls {
		signalFor(syscall.SIGSTOP, 3*time.Second)
		signalFor(syscall.SIGCONT, 500*time.Millisecond)
	}

	c.waitFlowing()
}

// replayRecentEvents leaves about 1,500 duplicates in the stream, for the takeover that the next fault may cause.
func (c *chain) replayRecentEvents() {
	c.TB.Log("replay")
	c.Run("replay", "--since", "10s", "--yes").WaitExit(e2e.ExitOK, recoveryTimeout)
}

// survive applies the faults together, and waits until the chain has recovered from them. The first
// fault affects a process.
func (c *chain) survive(round []chainFault, duration time.Duration) {
	victim := c.victimOf(round[0])

	for _, f := range round {
		f.Begin(c.System, victim)
	}
	e2e.Pause(c.TB.Context(), duration)

	for _, f := range round {
		if f.End != nil {
			f.End(c.System, victim)
		}
	}
	if round[0].endsProcess() {
		round[0].service.start(victim)
	}

	// Unlike a dead peer, a proxy answers TCP keepalives, so it must not stall a connection forever.
	e2e.Pause(c.TB.Context(), stallDuration)
	victim.Postgres.Resume()
	victim.NATS.Resume()

	c.waitFlowing()
}

// victimOf returns the process that a fault affects. That is the steady one, unless the fault would
// end it. A forwarder is the leader when the fault begins.
func (c *chain) victimOf(f chainFault) *e2e.Node {
	if !f.endsProcess() {
		return f.service.steady
	}

	if f.service == c.forwarders {
		c.handOver(c.forwarders.steady, c.forwarders.mortal)
	}

	return f.service.mortal
}

// handOver disconnects one forwarder until the other is the leader.
func (c *chain) handOver(from, to *e2e.Node) {
	from.Postgres.Cut()
	defer from.Postgres.Heal()

	testenv.Eventually(c.TB, recoveryTimeout, func() error {
		if state := to.LastState(); state != "streaming" {
			return fmt.Errorf("the other forwarder is %s, want streaming", state)
		}
		return nil
	})
}
