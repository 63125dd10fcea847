package e2e

import (
	"fmt"
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// maxTakeoverTime is how long a standby may take to deliver after its leader has lost NATS.
const maxTakeoverTime = 20 * time.Second

func TestStandbyTakesOverWhenLeaderLosesNATS(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, lose := range map[string]func(*testenv.Proxy){
		"refused":   (*testenv.Proxy).Cut,
		"half-open": func(p *testenv.Proxy) { p.Hold() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t))
			_, nats := o.useProxies()
			leader := o.startStreaming()
			o.bypassProxies()
			standby := o.startStandby()

			o.insert("before", 5)
			o.expectAll()

			lose(nats)
			lost := time.Now()
			o.insert("during", 5)
			o.waitStored(10)
			if took := time.Since(lost); took > maxTakeoverTime {
				t.Errorf("the events of the outage were delivered after %s", took)
			}

			standby.waitReady()
			leader.waitNotReady()

			// Events that the standby delivered must not trigger an alert on the former leader.
			leader.waitMetric("outbox_cdc_oldest_unacked_seconds", 0)

			nats.Heal()
			leader.waitState("standby")
			leader.waitReady()
			leader.waitMetric("outbox_cdc_oldest_unacked_seconds", 0)
			o.insert("after", 5)
			o.expectAll()
			leader.expectQuietLog()
		})
	}
}

func TestForwarderThatCannotPublishNeverTakesOver(t *testing.T) {
	t.Parallel()

	server := testenv.NATS(t, natsUsers())
	o := newOutbox(t, testenv.WithUser(t, server.URL(), "admin", "admin"))
	server.Reload(natsUsers(`{user: mute, password: pw, permissions: {publish: {deny: ["`+o.stream+`.>"]}}}`,
		`{user: deaf, password: pw, permissions: {subscribe: {deny: ["_INBOX.>"]}}}`))
	leader := o.startStreaming()
	healthy := o.startStandby()

	unreachable := testenv.NewProxy(t, testenv.AddressOf(t, server.URL()))
	unreachable.Cut()

	var impaired []*forwarder
	for _, url := range []string{
		unreachable.URL(server.URL()),
		testenv.WithUser(t, server.URL(), "mute", "pw"),
		testenv.WithUser(t, server.URL(), "deaf", "pw"),
	} {
		o.forwarderNATSURL = url
		f := o.start("--ack-timeout", "1s")
		impaired = append(impaired, f)

		testenv.Eventually(t, testenv.Timeout, func() error {
			if state := f.lastState(); state != "retrying" && state != "failed" {
				return fmt.Errorf("state %q", state)
			}
			return nil
		})
	}

	leader.Kill()
	o.insert("after", 10)
	healthy.waitState("streaming")
	o.expectAll()
	o.waitConfirmed()

	for _, f := range impaired {
		if code, body := f.get("/readyz"); code == http.StatusOK {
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

	o := newOutbox(t, testenv.SharedNATS(t))
	leader := o.startStreaming()
	holder := o.walsenderPID()
	first := o.start()
	second := o.startStandby()

	// The end of the name tells the processes of one host apart.
	name := fmt.Sprintf("[%d]", leader.PID())
	if reason := fmt.Sprint(first.waitState("standby")["reason"]); !strings.HasSuffix(reason, name) {
		t.Errorf("%q does not name the leader %s", reason, name)
	}

	o.insert("leader", 10)
	o.expectAll()

	first.stop()
	if now := o.walsenderPID(); now != holder {
		t.Errorf("walsender %s held the slot, now %s does", holder, now)
	}

	leader.Kill()
	o.insert("standby", 10)
	o.expectAll()

	o.waitConfirmed()
	second.stop()
}

// After a network partition, PostgreSQL still considers the old connection alive. The forwarder
// must regain the slot over a new connection.
func TestHalfOpenConnectionLosesTheSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	network, _ := o.useProxies()
	f := o.startStreaming()

	o.insert("before", 10)
	o.expectAll()

	network.Hold()
	f.waitNotReady()
	f.waitMetric("outbox_cdc_slot_lag_bytes", metricAbsent) // PostgreSQL is unreachable.

	network.Heal() // This only affects new connections.
	o.insert("during", 10)
	f.waitReady()
	o.expectAll()
	o.waitConfirmed()
	f.expectQuietLog()
}

func TestFrozenLeaderResumesWithoutDuplicates(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(shortWindow)
	leader := o.startStreaming()
	standby := o.startStandby()

	o.insertTx("backlog", 20_000)
	o.waitStored(1)

	leader.Signal(syscall.SIGSTOP) // This usually interrupts a batch.
	standby.waitState("streaming")
	o.waitStored(20_000)
	o.insert("standby", 10)

	leader.Signal(syscall.SIGCONT)
	leader.waitState("standby")

	standby.Kill()
	o.insert("leader", 10)
	o.expectAll()
}
