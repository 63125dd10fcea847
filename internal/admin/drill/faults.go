package drill

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/proxy"
)

const (
	faultInterval   = time.Second
	observeInterval = 100 * time.Millisecond

	// logDelay allows for a new leader's log line to arrive after its first event.
	logDelay = 200 * time.Millisecond

	// Delivery counts as stalled once stallEvents events are overdue, but not before minStall.
	stallEvents = 20
	minStall    = 2 * time.Second
)

// faultFunc injects a fault, undoes it, and describes its effect.
type faultFunc func(ctx context.Context, d *drill) (effect string, err error)

// scenario is a fault and its description, in which {leader} and {standby} stand for the names of
// the forwarders.
type scenario struct {
	description string
	run         faultFunc
}

// scenarios run in this order. Those most likely to expose a loss come first, for short drills.
var scenarios = []scenario{
	{
		description: "leader {leader} crashes after JetStream has acknowledged events, before confirming them to PostgreSQL",
		run:         outage(crashBeforeConfirming),
	},
	{
		description: "leader {leader} crashes with events in flight that never reach JetStream",
		run:         outage(crashWithEventsInFlight),
	},
	{
		description: "the slot is moved past undelivered events while {leader} and {standby} are down",
		run:         missEvents,
	},
	{
		description: "leader {leader} is killed (kill -9)",
		run:         outage(func(leader, _ *node) { leader.kill() }),
	},
	{
		description: "leader {leader} freezes (SIGSTOP)",
		run:         outage(func(leader, _ *node) { leader.freeze() }),
	},
	{
		description: "leader {leader} is cut off from NATS",
		run:         outage(func(leader, _ *node) { leader.nats.Cut() }),
	},
	{
		description: "leader {leader} is cut off from PostgreSQL",
		run:         outage(func(leader, _ *node) { leader.postgres.Cut() }),
	},
	{
		description: "{leader} and {standby} are cut off from both servers for 3 seconds",
		run:         outage(disconnectBoth),
	},
	{
		description: "standby {standby} is killed (kill -9)",
		run:         outage(func(_, standby *node) { standby.kill() }),
	},
	{
		description: "leader {leader} gets no response from PostgreSQL",
		run:         outage(func(leader, _ *node) { leader.postgres.Hold() }),
	},
	{
		description: "leader {leader} gets no response from NATS",
		run:         outage(func(leader, _ *node) { leader.nats.Hold() }),
	},
}

func crashBeforeConfirming(leader, _ *node) {
	leader.postgres.Hold(proxy.ToServer)

	// The leader keeps publishing in this time, but its confirmations do not arrive.
	<-time.After(time.Second)
	leader.kill()
}

func crashWithEventsInFlight(leader, _ *node) {
	leader.nats.Hold()

	// A faulty forwarder would use this time to confirm the events to PostgreSQL.
	<-time.After(2 * time.Second)
	leader.kill()
}

func disconnectBoth(leader, standby *node) {
	leader.disconnect()
	standby.disconnect()

	<-time.After(3 * time.Second)

	leader.reconnect()
	standby.reconnect()
}

// outage returns a fault that the forwarders must survive without intervention.
func outage(inject func(leader, standby *node)) faultFunc {
	return func(ctx context.Context, d *drill) (string, error) {
		inject(d.nodes.leader(), d.nodes.standby())
		effect := d.waitForDelivery(ctx, time.Now())

		return effect, d.nodes.repair()
	}
}

// injectFaults runs one scenario after another until the drill's time is up or ctx is canceled.
func (d *drill) injectFaults(ctx context.Context) error {
	for i := 0; d.hasTimeLeft() && sleep(ctx, faultInterval); i++ {
		if err := d.runScenario(ctx, scenarios[i%len(scenarios)]); err != nil {
			return err
		}
	}

	return nil
}

func (d *drill) runScenario(ctx context.Context, s scenario) error {
	d.recorder.beginFault()
	defer d.recorder.endFault()

	before := d.recorder.progress().findings
	names := strings.NewReplacer("{leader}", d.nodes.leader().name, "{standby}", d.nodes.standby().name)
	entry := d.timeline.addf("%s", names.Replace(s.description))

	effect, err := s.run(ctx, d)
	if err != nil {
		return err
	}

	waitUntil(ctx, d.nodes.ready)

	if after := d.recorder.progress().findings; after != before {
		effect += fmt.Sprintf("; VIOLATION: %s (previously %s)", after, before)
	}

	d.timeline.setEffect(entry, effect)

	return nil
}

// observe reports each stall in delivery while the operator injects faults.
func (d *drill) observe(ctx context.Context) {
	threshold := max(minStall, d.timeToWrite(stallEvents))

	for d.hasTimeLeft() && sleep(ctx, observeInterval) {
		newest := d.recorder.progress().newestEvent
		if time.Since(newest) <= threshold {
			continue
		}

		d.recorder.beginFault()
		entry := d.timeline.addf("no events since %s; %s", newest.Format(time.TimeOnly), d.nodes)

		effect := d.waitForEndOfOutage(ctx, newest, threshold/2)
		d.timeline.setEffect(entry, effect)
		d.recorder.endFault()
	}
}

// waitForEndOfOutage waits until an event arrives that is at most maxAge old, and describes the outcome. The first
// event to arrive does not end the outage: it is usually old, so the rest of the backlog would look like another.
func (d *drill) waitForEndOfOutage(ctx context.Context, since time.Time, maxAge time.Duration) string {
	hasCaughtUp := func() bool { return time.Since(d.recorder.progress().newestEvent) <= maxAge }

	for !waitUntil(ctx, hasCaughtUp) {
		if ctx.Err() != nil || !d.hasTimeLeft() {
			return notResumed
		}
	}

	outage := time.Since(since)
	d.recorder.addOutage(outage)

	return d.describeResumption(ctx, outage)
}

// waitForDelivery waits for an event written after since, and describes the outcome.
func (d *drill) waitForDelivery(ctx context.Context, since time.Time) string {
	resumed := func() bool { return d.recorder.progress().newestEvent.After(since) }
	if !waitUntil(ctx, resumed) {
		return notResumed
	}

	return d.describeResumption(ctx, time.Since(since))
}

const notResumed = "delivery did not resume"

func (d *drill) describeResumption(ctx context.Context, elapsed time.Duration) string {
	sleep(ctx, logDelay)

	return fmt.Sprintf("+%.1f s %s delivers", elapsed.Seconds(), d.nodes.leader().name)
}
