package e2e

import (
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestGracefulShutdownConfirmsAcknowledgedEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))

	for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGINT} {
		f := o.startStreaming()
		o.insertTx(signal.String(), 500)
		o.waitStored(len(o.rows()))

		f.Signal(signal)
		f.waitState("draining")
		f.waitState("stopped")
		f.WaitExit(0, testenv.Timeout)

		messages := o.published()
		commitLSN := position(t, messages[len(messages)-1]).CommitLSN
		if confirmedLSN := o.confirmed(); confirmedLSN <= commitLSN {
			t.Errorf("the slot is at %s, want it past the last stored event at %s", confirmedLSN, commitLSN)
		}
	}

	o.expectAll()
}

func TestDrainingStopsOnTimeoutOrSecondSignal(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cases := map[string]struct {
		timeout      string
		secondSignal bool
		exitCode     int
	}{
		"timeout":       {timeout: "1s", exitCode: 0},
		"second signal": {timeout: "10m", secondSignal: true, exitCode: 130},
	}

	for name, c := range cases {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			_, nats := o.useProxies()

			// The backlog keeps the forwarder from idling, so it is a publish that the proxy stalls, and
			// not a periodic check of the stream.
			o.insert("a", 2000)
			f := o.startStreaming("--shutdown-timeout", c.timeout, "--ack-timeout", "9s", "--rate", "20")
			o.waitStored(5)

			// An acknowledgement may just have passed the proxy. Its event counts as in flight until the
			// forwarder has read it, so let the forwarder run for a while first.
			nats.Hold()
			o.waitStatusUpdates(2)
			f.waitMetricBetween("outbox_cdc_in_flight_events", 1, 20)

			f.Signal(syscall.SIGTERM)
			f.waitState("draining")
			if c.secondSignal {
				o.waitStatusUpdates(1)
				f.Signal(syscall.SIGTERM)
			}
			f.WaitExit(c.exitCode, testenv.Timeout)
			confirmedLSN := o.confirmed()
			stored := len(o.published())

			o.bypassProxies()
			o.startStreaming()
			o.expectAll()
			if commitLSN := position(t, o.published()[stored]).CommitLSN; confirmedLSN > commitLSN {
				t.Errorf("the slot was at %s, past the unacknowledged event at %s", confirmedLSN, commitLSN)
			}
		})
	}
}

func TestSignalStopsAConnectingForwarder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	postgres, nats := o.useProxies()
	outages := map[string]func(){
		"PostgreSQL is down":         postgres.Cut,
		"NATS is down":               nats.Cut,
		"PostgreSQL is unresponsive": func() { postgres.Hold() },
		"NATS is unresponsive":       func() { nats.Hold() },
	}

	for name, beginOutage := range outages {
		beginOutage()
		f := o.start()
		f.waitState("connecting")
		f.waitNotReady()

		start := time.Now()
		f.stop()
		if elapsed := time.Since(start); elapsed > 10*time.Second {
			t.Errorf("%s: the forwarder took %s to exit", name, elapsed)
		}

		postgres.Heal()
		nats.Heal()
	}
}

// The fault tests cover a shutdown while NATS is unreachable.
func TestForwarderDoesNotDelayPostgresShutdown(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	o := newOutboxOn(t, cluster, testenv.SharedNATS(t))

	// If the forwarder waits for this timeout, the server does not stop within the deadline of stopServer.
	f := o.startStreaming("--max-in-flight", "64", "--max-in-flight-bytes", "256KiB", "--shutdown-timeout", "10m")

	restart := func(situation string) {
		t.Helper()

		stopServer(t, cluster, devstack.StopFast)

		// The server also stops if it has disconnected a silent forwarder.
		logParts := strings.Split(cluster.LogTail(), "received fast shutdown request")
		if shutdownLog := logParts[len(logParts)-1]; strings.Contains(shutdownLog, "replication timeout") {
			t.Errorf("%s: the server had to wait for wal_sender_timeout", situation)
		}

		startServer(t, cluster)
	}

	o.insert("before", 5)
	o.expectAll()
	restart("idle")
	f.waitState("retrying")
	f.waitState("streaming")

	// The backlog exceeds the socket buffers, so the walsender blocks.
	o.updateStream(rejectAfter(10))
	o.insertPaddedTx("backlog", 5000, 2000)
	f.waitNotReady()
	restart("full stream")

	o.updateStream(rejectAfter(-1))
	o.expectAll()
	o.waitConfirmed()
	f.waitReady()
}

func TestOnlyThePrimarysShutdownEndsTheSession(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	o := newOutboxOn(t, cluster, testenv.SharedNATS(t))

	// The first host refuses the forwarder with an error of its own.
	other := testenv.NewPostgres(t, devstack.PostgresOptions{})
	testenv.Exec(t, other.URL("postgres"), "CREATE DATABASE "+testenv.DatabaseName(t, o.databaseURL)+" ALLOW_CONNECTIONS false")

	address := testenv.AddressOf(t, o.databaseURL)
	o.forwarderDatabaseURL = strings.Replace(o.databaseURL, address, testenv.AddressOf(t, other.URL("postgres"))+","+address, 1)

	// The WAL sender waits until its events are confirmed, which takes receipts.
	f := o.startStreaming("--rate", "1")
	o.insert("a", 200)
	o.waitStored(2)

	stopServer(t, cluster, devstack.StopFast)
	f.WaitLine("PostgreSQL is shutting down", testenv.Timeout)
}
