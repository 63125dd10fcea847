package timing

import (
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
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

			o := e2e.NewOutbox(t, testenv.SharedNATS(t))
			_, nats := o.UseProxies()
			leader := o.StartStreaming()
			o.BypassProxies()
			standby := o.StartStandby()

			o.Insert("before", 5)
			o.ExpectAll()

			lose(nats)
			lost := time.Now()
			o.Insert("during", 5)
			o.WaitStored(10)
			if took := time.Since(lost); took > maxTakeoverTime {
				t.Errorf("the events of the outage were delivered after %s", took)
			}

			standby.WaitReady()
			leader.WaitNotReady()

			// Events that the standby delivered must not trigger an alert on the former leader.
			leader.WaitMetric("outbox_cdc_oldest_unacked_seconds", 0)

			nats.Heal()
			leader.WaitState("standby")
			leader.WaitReady()
			leader.WaitMetric("outbox_cdc_oldest_unacked_seconds", 0)
			o.Insert("after", 5)
			o.ExpectAll()
			leader.ExpectQuietLog()
		})
	}
}
