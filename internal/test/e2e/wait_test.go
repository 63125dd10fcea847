package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestWaitReportsAMissingOrRecreatedStream(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.insert("a", 3)
	o.startStreaming()
	o.waitConfirmed()

	o.run("wait", "--timeout", "3s", "--stream", "ABSENT").WaitExit(3, testenv.Timeout)

	o.recreateStream(shortWindow)
	o.run("wait", "--timeout", "3s").WaitExit(3, testenv.Timeout)
}

func TestWaitWithoutAForwarderExitsWith1(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.insert("a", 1)

	o.run("wait", "--timeout", "100ms").WaitExit(1, testenv.Timeout)
}
