package failover

import (
	"fmt"
	"net/http"
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestForwarderThatCannotPublishNeverTakesOver(t *testing.T) {
	t.Parallel()

	server := testenv.NATS(t, e2e.NATSUsers())
	o := e2e.NewOutbox(t, testenv.WithUser(t, server.URL(), "admin", "admin"))
	server.Reload(e2e.NATSUsers(`{user: mute, password: pw, permissions: {publish: {deny: ["`+o.Stream+`.>"]}}}`,
		`{user: deaf, password: pw, permissions: {subscribe: {deny: ["_INBOX.>"]}}}`))
	leader := o.StartStreaming()
	healthy := o.StartStandby()

	unreachable := testenv.NewProxy(t, testenv.AddressOf(t, server.URL()))
	unreachable.Cut()

	var impaired []*e2e.Forwarder
	for _, url := range []string{
		unreachable.URL(server.URL()),
		testenv.WithUser(t, server.URL(), "mute", "pw"),
		testenv.WithUser(t, server.URL(), "deaf", "pw"),
	} {
		o.ForwarderNATSURL = url
		f := o.Start("--ack-timeout", "1s")
		impaired = append(impaired, f)

		testenv.Eventually(t, testenv.Timeout, func() error {
			if state := f.LastState(); state != "retrying" && state != "failed" {
				return fmt.Errorf("state %q", state)
			}
			return nil
		})
	}

	leader.Kill()
	o.Insert("after", 10)
	healthy.WaitState("streaming")
	o.ExpectAll()
	o.WaitConfirmed()

	for _, f := range impaired {
		if code, body := f.Get("/readyz"); code == http.StatusOK {
			t.Errorf("ready: %s", body)
		}

		log := strings.Join(f.Lines(), "\n")
		if strings.Contains(log, `"state":"streaming"`) || strings.Contains(log, `"state":"standby"`) {
			t.Errorf("an impaired forwarder became leader or standby:\n%s", log)
		}
	}
}

func TestStandbyReplacesOnlyADeadLeader(t *testing.T) {
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	leader := o.StartStreaming()
	holder := o.WalsenderPID()
	first := o.Start()
	second := o.StartStandby()

	// The end of the name tells the processes of one host apart.
	name := fmt.Sprintf("[%d]", leader.PID())
	if reason := fmt.Sprint(first.WaitState("standby")["reason"]); !strings.HasSuffix(reason, name) {
		t.Errorf("%q does not name the leader %s", reason, name)
	}

	o.Insert("leader", 10)
	o.ExpectAll()

	first.Stop()
	if now := o.WalsenderPID(); now != holder {
		t.Errorf("walsender %s held the slot, now %s does", holder, now)
	}

	leader.Kill()
	o.Insert("standby", 10)
	o.ExpectAll()

	o.WaitConfirmed()
	second.Stop()
}

// After a network partition, PostgreSQL still considers the old connection alive. The forwarder
// must regain the slot over a new connection.
func TestHalfOpenConnectionLosesTheSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	network, _ := o.UseProxies()
	f := o.StartStreaming()

	o.Insert("before", 10)
	o.ExpectAll()

	network.Hold()
	f.WaitNotReady()
	f.WaitMetric("outbox_cdc_slot_lag_bytes", e2e.MetricAbsent) // PostgreSQL is unreachable.

	network.Heal() // This only affects new connections.
	o.Insert("during", 10)
	f.WaitReady()
	o.ExpectAll()
	o.WaitConfirmed()
	f.ExpectQuietLog()
}

func TestFrozenLeaderResumesWithoutDuplicates(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(e2e.ShortWindow)
	leader := o.StartStreaming()
	standby := o.StartStandby()

	o.InsertTx("backlog", 20_000)
	o.WaitStored(1)

	leader.Signal(syscall.SIGSTOP) // This usually interrupts a batch.
	standby.WaitState("streaming")
	o.WaitStored(20_000)
	o.Insert("standby", 10)

	leader.Signal(syscall.SIGCONT)
	leader.WaitState("standby")

	standby.Kill()
	o.Insert("leader", 10)
	o.ExpectAll()
}
