package delivery

import (
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestGracefulShutdownConfirmsAcknowledgedEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))

	for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGINT} {
		f := o.StartStreaming()
		o.InsertTx(signal.String(), 500)
		o.WaitStored(len(o.Rows()))

		f.Signal(signal)
		f.WaitState("draining")
		f.WaitState("stopped")
		f.WaitExit(0, testenv.Timeout)

		messages := o.Published()
		commitLSN := e2e.Position(t, messages[len(messages)-1]).CommitLSN
		if confirmedLSN := o.Confirmed(); confirmedLSN <= commitLSN {
			t.Errorf("the slot is at %s, want it past the last stored event at %s", confirmedLSN, commitLSN)
		}
	}

	o.ExpectAll()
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

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			_, nats := o.UseProxies()

			// The backlog keeps the forwarder from idling, so it is a publish that the proxy stalls, and
			// not a periodic check of the stream.
			o.Insert("a", 2000)
			f := o.StartStreaming("--shutdown-timeout", c.timeout, "--ack-timeout", "9s", "--rate", "20")
			o.WaitStored(5)

			// An acknowledgement may just have passed the proxy. Its event counts as in flight until the
			// forwarder has read it, so let the forwarder run for a while first.
			nats.Hold()
			o.WaitStatusUpdates(2)
			f.WaitMetricBetween("outbox_cdc_in_flight_events", 1, 20)

			f.Signal(syscall.SIGTERM)
			f.WaitState("draining")
			if c.secondSignal {
				o.WaitStatusUpdates(1)
				f.Signal(syscall.SIGTERM)
			}
			f.WaitExit(c.exitCode, testenv.Timeout)
			confirmedLSN := o.Confirmed()
			stored := len(o.Published())

			o.BypassProxies()
			o.StartStreaming()
			o.ExpectAll()
			if commitLSN := e2e.Position(t, o.Published()[stored]).CommitLSN; confirmedLSN > commitLSN {
				t.Errorf("the slot was at %s, past the unacknowledged event at %s", confirmedLSN, commitLSN)
			}
		})
	}
}

// The fault tests cover a shutdown while NATS is unreachable.
func TestForwarderDoesNotDelayPostgresShutdown(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, cluster, testenv.SharedNATS(t))

	// If the forwarder waits for this timeout, the server does not stop within the deadline of StopServer.
	f := o.StartStreaming("--max-in-flight", "64", "--max-in-flight-bytes", "256KiB", "--shutdown-timeout", "10m")

	restart := func(situation string) {
		t.Helper()

		e2e.StopServer(t, cluster, devstack.StopFast)

		// The server also stops if it has disconnected a silent forwarder.
		logParts := strings.Split(cluster.LogTail(), "received fast shutdown request")
		if shutdownLog := logParts[len(logParts)-1]; strings.Contains(shutdownLog, "replication timeout") {
			t.Errorf("%s: the server had to wait for wal_sender_timeout", situation)
		}

		e2e.StartServer(t, cluster)
	}

	o.Insert("before", 5)
	o.ExpectAll()
	restart("idle")
	f.WaitState("retrying")
	f.WaitState("streaming")

	// The backlog exceeds the socket buffers, so the walsender blocks.
	o.UpdateStream(e2e.RejectAfter(10))
	o.InsertPaddedTx("backlog", 5000, 2000)
	f.WaitNotReady()
	restart("full stream")

	o.UpdateStream(e2e.RejectAfter(-1))
	o.ExpectAll()
	o.WaitConfirmed()
	f.WaitReady()
}

func TestOnlyThePrimarysShutdownEndsTheSession(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, cluster, testenv.SharedNATS(t))

	// The first host refuses the forwarder with an error of its own.
	other := testenv.NewPostgres(t, devstack.PostgresOptions{})
	testenv.Exec(t, other.URL("postgres"), "CREATE DATABASE "+testenv.DatabaseName(t, o.DatabaseURL)+" ALLOW_CONNECTIONS false")

	address := testenv.AddressOf(t, o.DatabaseURL)
	o.ForwarderDatabaseURL = strings.Replace(o.DatabaseURL, address, testenv.AddressOf(t, other.URL("postgres"))+","+address, 1)

	// The WAL sender waits until its events are confirmed, which takes receipts.
	f := o.StartStreaming("--rate", "1")
	o.Insert("a", 200)
	o.WaitStored(2)

	e2e.StopServer(t, cluster, devstack.StopFast)
	f.WaitLine("PostgreSQL is shutting down", testenv.Timeout)
}
