package commands

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestStatusWorksAsAHealthProbe(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const insertBackdated = `
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, occurred_at)
		SELECT 'a', '1', 'x', '1970-01-01'
		FROM generate_series(1, 3)`

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.WaitVerdict("no-forwarder", 1)

	// Other tables, skipped IDs, backdated rows and rollbacks must not distort the backlog.
	start := time.Now()
	o.Exec(
		"CREATE TABLE other (id int)",
		"ALTER PUBLICATION "+o.Slot+" ADD TABLE other",
		"INSERT INTO other VALUES (1)",
		"ALTER TABLE outbox ALTER id RESTART 1000",
		insertBackdated,
		"BEGIN; "+insertBackdated+"; ROLLBACK",
	)

	report := o.WaitVerdict("no-forwarder", 1)
	if *report.WaitingEvents != 3 {
		t.Errorf("%d events are waiting, want 3", *report.WaitingEvents)
	}
	if *report.OldestSeconds > time.Since(start).Seconds() {
		t.Errorf("the oldest event has waited %.0f s, want the time since its commit", *report.OldestSeconds)
	}

	// Otherwise the slot that is dropped below would be missing only for a moment.
	o.UpdateStream(e2e.RejectAfter(3))
	o.StartStreaming("--recover=false")
	o.StartStandby("--recover=false")
	o.WaitConfirmed()

	report = o.WaitVerdict("delivering", 0)
	if len(report.Standbys) != 1 || report.Standbys[0] == *report.Leader {
		t.Errorf("want the leader and one standby forwarder, under different names: %+v", report)
	}
	if report.LastEvent.Sequence != 3 {
		t.Errorf("the last event has sequence %d, want 3", report.LastEvent.Sequence)
	}

	postgres, nats := o.UseProxies()
	nats.Cut()
	o.WaitVerdict("nats-unreachable", 1)

	postgres.Cut()
	report = o.WaitVerdict("postgres-unreachable", 1)
	if report.WaitingEvents != nil {
		t.Error("status reports a backlog although PostgreSQL is unreachable")
	}

	o.BypassProxies()
	o.Exec("ALTER TABLE outbox ALTER id RESTART 1", insertBackdated)
	o.WaitVerdict("stalled", 1)

	o.DropSlot()
	o.WaitVerdict("slot-missing", 3)

	o.Exec("DROP TABLE outbox, other")
	o.WaitVerdict("table-missing", 3)
}

func TestStatusNamesAForwarderThatAwaitsNATS(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	_, nats := o.UseProxies()
	nats.Cut()
	o.Start().WaitState("retrying")

	testenv.Eventually(t, testenv.Timeout, func() error {
		p := o.Run("status")
		p.WaitExit(e2e.ExitFailed, testenv.Timeout)

		if text := p.Stdout(); !strings.Contains(text, "]: running, but not ready") || strings.Contains(text, "standbys") {
			return fmt.Errorf("want the forwarder instead of an empty list of standbys: %s", text)
		}

		return nil
	})
}

func TestStatusWatchFollowsABacklogToItsEnd(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.InsertTx("a", 2000)
	watch := o.Run("status", "--watch")
	watch.WaitLine(`^Not delivering\. .* 2,000 events are waiting\.$`, testenv.Timeout)

	slow := o.StartStreaming("--rate", "20")
	watch.WaitLine(`^Catching up: [\d,]+ events are waiting, done in about \d+`, testenv.Timeout)

	slow.Kill()

	// The count has a line of its own if skipping ends after the forwarder has begun to stream.
	o.Start().WaitLine(`\d+ events were already stored|already in the stream".*"events_already_stored":[1-9]`, 2*testenv.Timeout)
	watch.WaitLine(`^Delivering.* Nothing is waiting\.$`, testenv.Timeout)

	watch.Signal(syscall.SIGINT)
	watch.WaitExit(0, testenv.Timeout)
}

func TestStatusWarnsOfInterestStreamWithoutConsumer(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.RecreateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.InterestPolicy })
	o.StartStreaming()

	o.WaitVerdict("no-consumer", 3)
}

func TestLongCommandsLogTheirProgress(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, command := range [][]string{{"verify"}, {"recover"}} {
		t.Run(command[0], func(t *testing.T) {
			t.Parallel()

			// The slot cannot advance while the stream is full, so each command has to wait for it.
			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			o.UpdateStream(e2e.RejectAfter(1))
			o.StartStreaming()
			o.Insert("a", 2)

			o.Run(command...).WaitLine(`msg="still working" step="waiting for the slot"`, testenv.Timeout)
		})
	}
}
