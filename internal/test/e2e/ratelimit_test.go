package e2e

import (
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestRateLimitDoesNotDelayShutdown(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.insertTx("a", 3)

	f := o.startStreaming("--rate", "0.001", "--shutdown-timeout", "10m")
	o.waitStored(1)

	f.Signal(syscall.SIGTERM)
	f.WaitExit(0, testenv.Timeout)

	o.startStreaming()
	o.expectAll()
}
