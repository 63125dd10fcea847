package commands

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestWaitReportsAMissingOrRecreatedStream(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Insert("a", 3)
	o.StartStreaming()
	o.WaitConfirmed()

	o.RecreateStream(e2e.ShortWindow)
	e2e.ExpectError(t, o.Run("wait", "--timeout", "3s"), e2e.ExitOperator, "recreated", "recover")

	testenv.DeleteStream(t, testenv.JetStream(t, o.NATSURL), o.Stream)
	e2e.ExpectError(t, o.Run("wait", "--timeout", "3s"), e2e.ExitOperator, "does not exist", "recover")
}

func TestWaitGivesTheCauseOfTheVerdict(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Insert("a", 1)
	e2e.ExpectError(t, o.Run("wait", "--timeout", "100ms"), e2e.ExitFailed, "No forwarder holds the slot", "outbox-cdc start")

	_, nats := o.UseProxies()
	nats.Cut()
	e2e.ExpectError(t, o.Run("wait", "--timeout", "100ms"), e2e.ExitFailed, "NATS is unreachable", "outbox-cdc check")
}

func TestTimeoutCoversTheWholeCommand(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Begin("LOCK outbox_cdc.outbox_definition")

	wait := o.Run("wait", "--timeout", "1s")
	retry := o.Run("dead-letter", "retry", "--all", "--timeout", "1s")

	e2e.ExpectError(t, wait, e2e.ExitFailed, "not everything was delivered within 1s", "")
	e2e.ExpectError(t, retry, e2e.ExitFailed, "--timeout 1s: timed out", "outbox-cdc status")
}
