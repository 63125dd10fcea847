package e2e

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// takeoverMax is how long a standby may take to deliver after its leader has lost NATS.
const takeoverMax = 20 * time.Second

// behindProxies lets the next forwarder reach both servers by ways that can fail.
func (o *outbox) behindProxies() (postgres, nats *testenv.Proxy) {
	o.tb.Helper()
	postgres, nats = testenv.NewProxy(o.tb, testenv.AddressOf(o.tb, o.databaseURL)),
		testenv.NewProxy(o.tb, testenv.AddressOf(o.tb, o.natsURL))
	o.forwarderDatabaseURL, o.forwarderNATSURL = postgres.URL(o.databaseURL), nats.URL(o.natsURL)
	return postgres, nats
}

// direct ends behindProxies for forwarders to come.
func (o *outbox) direct() { o.forwarderDatabaseURL, o.forwarderNATSURL = o.databaseURL, o.natsURL }

func (o *outbox) startStandby(args ...string) *forwarder {
	o.tb.Helper()
	f := o.start(args...)
	f.waitState("standby")
	f.waitReady()
	return f
}

func TestStandbyDeliversSoonAfterLeaderLostNATS(t *testing.T) {
	t.Parallel()
	for name, lose := range map[string]func(*testenv.Proxy){
		"refused":   (*testenv.Proxy).Cut,
		"half-open": func(p *testenv.Proxy) { p.Hold() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			o := newOutbox(t, testenv.SharedNATS(t))
			_, nats := o.behindProxies()
			leader := o.startStreaming()
			o.direct()
			standby := o.startStandby()
			o.insert("before", 5)
			o.expectAll()
			lose(nats)
			lost := time.Now()
			o.insert("during", 5)
			o.waitStored(10)
			if took := time.Since(lost); took > takeoverMax {
				t.Errorf("the events of the outage were delivered after %s", took)
			}
			standby.waitReady()
			leader.waitRed()
			// The age of an event that somebody else has delivered is no alarm.
			leader.waitMetric("outbox_cdc_oldest_unacked_seconds", 0, 0)
			nats.Heal()
			leader.waitState("standby")
			leader.waitReady()
			leader.waitMetric("outbox_cdc_oldest_unacked_seconds", 0, 0)
			o.insert("after", 5)
			o.expectAll()
			leader.expectFewLines()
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
	away := testenv.NewProxy(t, testenv.AddressOf(t, server.URL()))
	away.Cut()
	var unable []*forwarder
	for _, url := range []string{away.URL(server.URL()), testenv.WithUser(t, server.URL(), "mute", "pw"),
		testenv.WithUser(t, server.URL(), "deaf", "pw")} {
		o.forwarderNATSURL = url
		f := o.start("--ack-timeout", "1s")
		unable = append(unable, f)
		testenv.Eventually(t, testenv.Deadline, func() error { // one that a person must help may end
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
	for _, f := range unable {
		if code, body := f.get("/readyz"); code == 200 {
			t.Errorf("ready: %s", body)
		}
		if log := strings.Join(f.Lines(), "\n"); strings.Contains(log, `"msg":"streaming"`) || strings.Contains(log, `"msg":"standby"`) {
			t.Errorf("it took the slot, or stood by:\n%s", log)
		}
	}
}

func TestStandbyReplacesOnlyADeadLeader(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	leader := o.startStreaming()
	holder := o.holder()
	first, second := o.start(), o.startStandby()
	host, err := os.Hostname()
	if err != nil {
		t.Fatal(err)
	}
	if reason := fmt.Sprint(first.waitState("standby")["reason"]); !strings.Contains(reason, host) {
		t.Errorf("%q does not name the leader's host %s", reason, host)
	}
	o.insert("leader", 10)
	o.expectAll()
	first.stop()
	if now := o.holder(); now != holder {
		t.Errorf("walsender %s held the slot, now %s does", holder, now)
	}
	leader.Kill()
	killed := time.Now()
	o.insert("standby", 10)
	o.expectAll()
	if took := time.Since(killed); took > 5*time.Second {
		t.Errorf("the standby delivered after %s", took)
	}
	o.waitConfirmed()
	second.stop()
}

// The machine of the leader has vanished from the network: the server still believes in the connection. The
// forwarder comes back over another way, and ends no session but its own.
func TestHalfOpenConnectionLosesTheSlot(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	network, _ := o.behindProxies()
	f := o.startStreaming()
	o.insert("before", 10)
	o.expectAll()
	network.Hold()
	f.waitRed()
	f.waitMetric("outbox_cdc_slot_lag_bytes", -1, -1) // no lag is shown while the server cannot be asked
	network.Heal()                                    // for new connections
	o.insert("during", 10)
	f.waitReady()
	o.expectAll()
	o.waitConfirmed()
	f.expectFewLines()
}

func TestFrozenLeaderThatWakesUpDoesNoHarm(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(shortWindow)
	leader := o.startStreaming()
	standby := o.startStandby()
	o.insertTx("backlog", 20_000)
	o.waitStored(1)
	leader.Signal(syscall.SIGSTOP) // mostly in the middle of a batch
	standby.waitState("streaming")
	o.waitStored(20_000)
	o.insert("standby", 10)
	leader.Signal(syscall.SIGCONT)
	leader.waitState("standby")
	standby.Kill()
	o.insert("leader", 10)
	o.expectAll()
}
