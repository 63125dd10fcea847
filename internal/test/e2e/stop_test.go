package e2e

import (
	"syscall"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestSignalConfirmsWhatIsAcknowledgedAndEndsWith0(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGINT} {
		f := o.startStreaming()
		o.insertTx(signal.String(), 500)
		o.waitStored(len(o.rows()))
		f.Signal(signal)
		f.waitState("draining")
		f.waitState("stopped")
		f.WaitExit(0, testenv.Deadline)
		messages := o.ours()
		if last, at := position(t, messages[len(messages)-1]).CommitLSN, o.confirmed(); at <= last {
			t.Errorf("the slot stands at %s, the last stored event was committed at %s", at, last)
		}
	}
	o.expectAll()
}

func TestDrainingEndsInTimeOrBySecondSignal(t *testing.T) {
	t.Parallel()
	for timeout, code := range map[string]int{"1s": 0, "10m": 130} {
		t.Run(timeout, func(t *testing.T) {
			t.Parallel()
			o := newOutbox(t, testenv.SharedNATS(t))
			_, nats := o.behindProxies()
			f := o.startStreaming("--shutdown-timeout", timeout, "--ack-timeout", "9s")
			o.insert("before", 5)
			o.expectAll()
			o.waitConfirmed()
			nats.Hold()
			o.insert("unanswered", 5)
			f.waitMetric("outbox_cdc_in_flight_events", 1, 5)
			f.Signal(syscall.SIGTERM)
			f.waitState("draining")
			if code == 130 {
				o.waitStatuses(1)
				f.Signal(syscall.SIGTERM)
			}
			f.WaitExit(code, testenv.Deadline)
			at := o.confirmed()
			o.direct()
			o.startStreaming()
			o.expectAll()
			if commit := position(t, o.ours()[5]).CommitLSN; at > commit {
				t.Errorf("the slot stood at %s, behind the event of %s that was not acknowledged", at, commit)
			}
		})
	}
}

func TestSignalEndsAForwarderThatStillConnects(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	postgres, nats := o.behindProxies()
	for name, fail := range map[string]func(){
		"PostgreSQL refuses": postgres.Cut, "NATS refuses": nats.Cut,
		"PostgreSQL is silent": func() { postgres.Hold() }, "NATS is silent": func() { nats.Hold() },
	} {
		fail()
		f := o.start()
		f.waitState("connecting")
		f.waitRed()
		began := time.Now()
		f.stop()
		if took := time.Since(began); took > 10*time.Second {
			t.Errorf("%s: it took %s to end", name, took)
		}
		postgres.Heal()
		nats.Heal()
	}
}

// While NATS is away too: see the faults.
func TestPostgresShutsDownAtOnce(t *testing.T) {
	t.Parallel()
	cluster := testenv.NewPostgres(t, devstack.PostgresOptions{})
	o := newOutboxOn(t, cluster, testenv.SharedNATS(t))
	f := o.startStreaming("--max-in-flight", "64", "--max-in-flight-bytes", "256KiB")
	restart := func(when string) {
		t.Helper()
		began := time.Now()
		if err := cluster.Stop(testenv.Context(t, testenv.Deadline), devstack.StopFast); err != nil {
			t.Fatal(err)
		}
		if took := time.Since(began); took > 8*time.Second {
			t.Errorf("%s: the server needed %s to stop", when, took)
		}
		if err := cluster.Start(testenv.Context(t, testenv.Deadline)); err != nil {
			t.Fatal(err)
		}
	}
	o.insert("before", 5)
	o.expectAll()
	restart("idle")
	f.waitState("retrying")
	f.waitState("streaming")
	o.updateStream(full(10))
	o.exec(`INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		SELECT 'order', 'backlog', i, 'placed', to_jsonb(repeat('x', 2000)) FROM generate_series(1, 5000) i`) // more than the network holds
	f.waitRed()
	restart("full stream")
	o.updateStream(full(-1))
	o.expectAll()
	o.waitConfirmed()
	f.waitReady()
}
