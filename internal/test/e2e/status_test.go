package e2e

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestStatusWorksAsAHealthProbe(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const insertBackdated = `
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, occurred_at)
		SELECT 'a', '1', 'x', '1970-01-01'
		FROM generate_series(1, 3)`

	o := newOutbox(t, testenv.SharedNATS(t))
	o.waitVerdict("no-forwarder", 1)

	// Other tables, skipped IDs, backdated rows and rollbacks must not distort the backlog.
	start := time.Now()
	o.exec(
		"CREATE TABLE other (id int)",
		"ALTER PUBLICATION "+o.slot+" ADD TABLE other",
		"INSERT INTO other VALUES (1)",
		"ALTER TABLE outbox ALTER id RESTART 1000",
		insertBackdated,
		"BEGIN; "+insertBackdated+"; ROLLBACK",
	)

	report := o.waitVerdict("no-forwarder", 1)
	if *report.WaitingEvents != 3 {
		t.Errorf("%d events are waiting, want 3", *report.WaitingEvents)
	}
	if *report.OldestSeconds > time.Since(start).Seconds() {
		t.Errorf("the oldest event has waited %.0f s, want the time since its commit", *report.OldestSeconds)
	}

	// Otherwise the slot that is dropped below would be missing only for a moment.
	o.updateStream(rejectAfter(3))
	o.startStreaming("--recover=false")
	o.startStandby("--recover=false")
	o.waitConfirmed()

	report = o.waitVerdict("delivering", 0)
	if len(report.Standbys) != 1 || report.Standbys[0] == *report.Leader {
		t.Errorf("want the leader and one standby forwarder, under different names: %+v", report)
	}
	if report.LastEvent.Sequence != 3 {
		t.Errorf("the last event has sequence %d, want 3", report.LastEvent.Sequence)
	}

	postgres, nats := o.useProxies()
	nats.Cut()
	o.waitVerdict("nats-unreachable", 1)

	postgres.Cut()
	report = o.waitVerdict("postgres-unreachable", 1)
	if report.WaitingEvents != nil {
		t.Error("status reports a backlog although PostgreSQL is unreachable")
	}

	o.bypassProxies()
	o.exec("ALTER TABLE outbox ALTER id RESTART 1", insertBackdated)
	o.waitVerdict("stalled", 1)

	o.dropSlot()
	o.waitVerdict("slot-missing", 3)

	o.exec("DROP TABLE outbox, other")
	o.waitVerdict("table-missing", 3)
}

func TestStatusNamesAForwarderThatAwaitsNATS(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	_, nats := o.useProxies()
	nats.Cut()
	o.start().waitState("retrying")

	testenv.Eventually(t, testenv.Timeout, func() error {
		p := o.run("status")
		p.WaitExit(exitFailed, testenv.Timeout)

		if text := p.Stdout(); !strings.Contains(text, "]: running, but not ready") || strings.Contains(text, "standbys") {
			return fmt.Errorf("want the forwarder instead of an empty list of standbys: %s", text)
		}

		return nil
	})
}

func TestStatusWatchFollowsABacklogToItsEnd(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.insertTx("a", 2000)
	watch := o.run("status", "--watch")
	watch.WaitLine(`^Not delivering\. .* 2,000 events are waiting\.$`, testenv.Timeout)

	slow := o.startStreaming("--rate", "20")
	watch.WaitLine(`^Catching up: [\d,]+ events are waiting, done in about \d+`, testenv.Timeout)

	slow.Kill()

	// The count has a line of its own if skipping ends after the forwarder has begun to stream.
	o.start().WaitLine(`\d+ events were already stored|already in the stream".*"events_already_stored":[1-9]`, 2*testenv.Timeout)
	watch.WaitLine(`^Delivering.* Nothing is waiting\.$`, testenv.Timeout)

	watch.Signal(syscall.SIGINT)
	watch.WaitExit(0, testenv.Timeout)
}

func TestStatusWarnsOfInterestStreamWithoutConsumer(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.recreateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.InterestPolicy })
	o.startStreaming()

	o.waitVerdict("no-consumer", 3)
}

func TestLongCommandsLogTheirProgress(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, command := range [][]string{{"verify"}, {"recover"}} {
		t.Run(command[0], func(t *testing.T) {
			t.Parallel()

			// The slot cannot advance while the stream is full, so each command has to wait for it.
			o := newOutbox(t, testenv.SharedNATS(t))
			o.updateStream(rejectAfter(1))
			o.startStreaming()
			o.insert("a", 2)

			o.run(command...).WaitLine(`msg="still working" step="waiting for the slot"`, testenv.Timeout)
		})
	}
}
