package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestWaitReportsAMissingOrRecreatedStream(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.insert("a", 3)
	o.startStreaming()
	o.waitConfirmed()

	o.recreateStream(shortWindow)
	expectError(t, o.run("wait", "--timeout", "3s"), exitOperator, "recreated", "recover")

	testenv.DeleteStream(t, testenv.JetStream(t, o.natsURL), o.stream)
	expectError(t, o.run("wait", "--timeout", "3s"), exitOperator, "does not exist", "recover")
}

func TestWaitGivesTheCauseOfTheVerdict(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.insert("a", 1)
	expectError(t, o.run("wait", "--timeout", "100ms"), exitFailed, "No forwarder holds the slot", "outbox-cdc start")

	_, nats := o.useProxies()
	nats.Cut()
	expectError(t, o.run("wait", "--timeout", "100ms"), exitFailed, "NATS is unreachable", "outbox-cdc check")
}

func TestTimeoutCoversTheWholeCommand(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.begin("LOCK outbox_cdc.outbox_definition")

	wait := o.run("wait", "--timeout", "1s")
	retry := o.run("dead-letter", "retry", "--all", "--timeout", "1s")

	expectError(t, wait, exitFailed, "not everything was delivered within 1s", "")
	expectError(t, retry, exitFailed, "--timeout 1s: timed out", "outbox-cdc status")
}
