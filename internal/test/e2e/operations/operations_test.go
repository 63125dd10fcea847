//go:build soak

package operations

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This package is one test. A seed chooses a setup (setup_test.go) and a sequence of operations (table_test.go,
// nats_test.go, discard_test.go). After each round, someone on call follows the hints (oncall_test.go). The oracle then
// compares what the producer has committed with what a consumer has received (oracle_test.go), and with what the stream
// still has (stored_test.go). It accepts only the exceptions that the documentation describes (exemptions_test.go).

const operationsPerSeed = 10

func TestRandomOperationsEndInDelivery(t *testing.T) {
	first := numberFromEnv(t, "OUTBOX_CDC_OPERATIONS_SEED")
	seeds := numberFromEnv(t, "OUTBOX_CDC_OPERATIONS_SEEDS")

	for seed := first; seed < first+seeds; seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Parallel()

			setup, rounds := drawPlan(seed)

			s := newSite(t, seed, setup)
			for _, round := range rounds {
				s.play(round)
			}

			s.expectRowsPruned()
		})
	}
}

// numberFromEnv defaults to 1.
func numberFromEnv(t *testing.T, name string) uint64 {
	t.Helper()

	number, err := strconv.ParseUint(cmp.Or(os.Getenv(name), "1"), 10, 64)
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}

	return number
}

// round is one or two operations, after which someone reacts.
type round []operation

// drawPlan chooses the setup and the operations of a seed. Only the timing differs when it is repeated.
func drawPlan(seed uint64) (outboxSetup, []round) {
	random := rand.New(rand.NewPCG(seed, 0))

	setup := standardSetup
	candidates := slices.Concat(operations, standardOperations)

	if seed%2 == 0 {
		setup = otherSetups[random.IntN(len(otherSetups))]
		candidates = slices.Concat(operations, nonstandardOperations)
	}

	var rounds []round

	for drawn := 0; drawn < operationsPerSeed; {
		var next round
		for _, i := range random.Perm(len(candidates))[:1+random.IntN(2)] {
			next = append(next, candidates[i])
		}

		rounds = append(rounds, next)
		drawn += len(next)
	}

	// Every seed has a hold, which meets another operation if one has a round to itself.
	if i := slices.IndexFunc(rounds, func(r round) bool { return len(r) == 1 }); i >= 0 {
		rounds[i] = round{poisonOperation, rounds[i][0]}
	} else {
		rounds = append(rounds, round{poisonOperation})
	}

	// Consecutive seeds take these in turn, so that a few seeds cover them all.
	loss := messageLosses[seed%uint64(len(messageLosses))]
	rounds = slices.Insert(rounds, random.IntN(len(rounds)+1), round{loss})

	// Only this operation shows whether the forwarder waits for the standby server.
	if setup.isStandard {
		rounds = slices.Insert(rounds, random.IntN(len(rounds)+1), round{synchronousFailoverOperation})
	}

	// Every seed discards an event in its first half, so that later repairs and replays have to pass it.
	return setup, slices.Insert(rounds, random.IntN(len(rounds)/2+1), round{discardOperation})
}

// site is what one seed runs: the servers, the outbox under test, and the bystanders.
type site struct {
	*e2e.Pair

	t *testing.T

	// nats has one server or three, by name.
	nats map[string]*testenv.NATSServer
	js   jetstream.JetStream

	// random decides when someone looks at the status.
	random *rand.Rand

	// orders is the outbox that the operations are aimed at. It is also the pair's.
	orders *pipeline

	// refunds and subscriber are the bystanders.
	refunds    *pipeline
	subscriber *subscriber

	producer *steadyProducer

	// outages are those that operations have caused, in order.
	outages []outage

	// addedSlots name the outboxes that an operation has added.
	addedSlots []string

	history       []string
	exemptionUses map[exemptionUse]bool

	// isSubjectUpdated means that the subject may no longer contain the event type.
	isSubjectUpdated bool

	thisRound roundFacts
}

// roundFacts is what has happened since the current round began.
type roundFacts struct {
	// replacedTable is the name that the table had when it was replaced, or "".
	replacedTable string

	isTableRenamed   bool
	isStreamDeleted  bool
	isStreamRestored bool
}

func newSite(t *testing.T, seed uint64, setup outboxSetup) *site {
	t.Helper()

	s := &site{t: t, random: rand.New(rand.NewPCG(seed, 1)), exemptionUses: map[exemptionUse]bool{}}

	// The first cleanup runs last, so its report follows the logs of the processes.
	t.Cleanup(func() { s.report(seed, setup) })
	s.note("setup: %s", setup.name)

	natsURL := s.setUpNATS(setup)
	s.js = testenv.JetStream(t, natsURL)
	s.Pair = e2e.NewPair(t, natsURL, setup.prepare)

	if setup.isStandard {
		s.configureStandardPostgres()
	}

	s.orders = s.newPipeline(s.Outbox, setup, "order")
	s.refunds = s.newPipeline(s.setUpRefunds(setup), setup.ofBystander(), "refund")
	s.subscriber = newSubscriber(s.Outbox)
	s.producer = startSteadyProducer(t, s.DatabaseURL, s.pipelines())

	s.orders.forwarders = make([]*e2e.Forwarder, 2)
	s.refunds.forwarders = make([]*e2e.Forwarder, 1)
	s.orders.startForwarders()
	s.refunds.startForwarders()

	s.play(nil)

	return s
}

func (s *site) pipelines() []*pipeline { return []*pipeline{s.orders, s.refunds} }

// play applies the operations, reacts to them, and checks the result.
func (s *site) play(operations round) {
	s.t.Helper()

	s.thisRound = roundFacts{}

	for _, operation := range operations {
		s.endOutages(operation.cannotRunDuring...)
		s.subscriber.write()

		s.note("operation: %s", operation.name)
		operation.apply(s)
		s.produce()

		// Looking takes time, in which the forwarders may recover. So the next operation often comes at once.
		if isLookedAt := s.random.IntN(2) == 0; isLookedAt && len(s.outages) == 0 {
			s.orders.glance()
		}
	}

	s.endOutages(needsEverything...)
	s.produce()

	// Retention does not wait until someone has repaired the damage.
	s.orders.try("outbox-cdc prune --retention " + rowRetention)
	s.getToGreen()

	s.subscriber.expectEveryRow()

	if s.orders.setup.isStandard {
		s.expectStandardSetup()
	}
}

func (s *site) getToGreen() {
	s.t.Helper()

	for _, p := range s.pipelines() {
		s.followHints(p)
	}
}

// produce commits a few events to each outbox.
func (s *site) produce() {
	s.t.Helper()
	s.producer.commit(5)
}

// outageKind names a condition that outlasts its operation, so that the next one can meet it.
type outageKind string

const (
	forwardersDown  outageKind = "the forwarders are down"
	natsDown        outageKind = "NATS is down"
	transactionOpen outageKind = "a transaction is open"
)

type outage struct {
	kind outageKind
	end  func()
}

func (s *site) beginOutage(kind outageKind, end func()) {
	s.outages = append(s.outages, outage{kind: kind, end: end})
}

func (s *site) endOutages(kinds ...outageKind) {
	s.outages = slices.DeleteFunc(s.outages, func(o outage) bool {
		if !slices.Contains(kinds, o.kind) {
			return false
		}

		s.note("  no longer: %s", o.kind)
		o.end()

		return true
	})
}

// note adds a line to the history that a failure prints.
func (s *site) note(format string, args ...any) {
	s.history = append(s.history, time.Now().Format("15:04:05.000 ")+fmt.Sprintf(format, args...))
}

// failf ends the seed.
func (s *site) failf(format string, args ...any) {
	s.t.Helper()

	s.note("FAILED: "+format, args...)
	s.t.Fatalf(format, args...)
}

func (s *site) report(seed uint64, setup outboxSetup) {
	lines := s.history
	if setup.isStandard {
		lines = slices.Concat(lines, s.countExemptions())
	}

	s.t.Logf("the history of seed %d:\n%s", seed, strings.Join(lines, "\n"))

	if !s.t.Failed() {
		return
	}

	repeat := fmt.Sprintf("make soak-operations FIRST_SEED=%d SEEDS=1", seed)
	if dir := os.Getenv(testenv.BinDirEnv); dir != "" {
		repeat = testenv.BinDirEnv + "=" + dir + " " + repeat
	}

	// The summary of .ci/test repeats this message, for a reader who has only the end of the output.
	const summarizedSteps = 11

	lastSteps := s.history[max(0, len(s.history)-summarizedSteps):]
	s.t.Logf("repeat it with: %s\nits last steps were:\n%s", repeat, strings.Join(lastSteps, "\n"))
}
