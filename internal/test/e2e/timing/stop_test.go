package timing

import (
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestSignalStopsAConnectingForwarder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	postgres, nats := o.UseProxies()
	outages := map[string]func(){
		"PostgreSQL is down":         postgres.Cut,
		"NATS is down":               nats.Cut,
		"PostgreSQL is unresponsive": func() { postgres.Hold() },
		"NATS is unresponsive":       func() { nats.Hold() },
	}

	for name, beginOutage := range outages {
		beginOutage()
		f := o.Start()
		f.WaitState("connecting")
		f.WaitNotReady()

		start := time.Now()
		f.Stop()
		if elapsed := time.Since(start); elapsed > 10*time.Second {
			t.Errorf("%s: the forwarder took %s to exit", name, elapsed)
		}

		postgres.Heal()
		nats.Heal()
	}
}
