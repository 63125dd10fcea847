package delivery

import (
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestRateLimitDoesNotDelayShutdown(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.InsertTx("a", 3)

	f := o.StartStreaming("--rate", "0.001", "--shutdown-timeout", "10m")
	o.WaitStored(1)

	f.Signal(syscall.SIGTERM)
	f.WaitExit(0, testenv.Timeout)

	o.StartStreaming()
	o.ExpectAll()
}
