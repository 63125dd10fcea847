package inbox

import (
	"errors"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestShutdownFinishesRunningHandlersOnly(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.publishRange(1, 10)

	gate := newGate()
	r := f.run(gate.passThenWrite, Config{Workers: 1})
	<-gate.entered

	r.cancel()
	waitUntil(t, "only the running event is held", func() bool { return r.queue.size() == 1 })
	gate.open()
	r.stop()
	f.expectQuery("1", "SELECT count(*) FROM effect")

	f.run(writeEffect, Config{MaxAttempts: 1})
	f.expectOnce(10)
}

func TestShutdownDoesNotCountAsAnAttempt(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.publishRange(1, 1)

	// This many shutdowns would exceed the crash limit.
	for range 2*maxCrashes + 1 {
		gate := newGate()
		r := f.run(gate.blockUntilCanceled, Config{MaxAttempts: 1, ShutdownTimeout: time.Nanosecond})
		<-gate.entered
		r.stop()
	}

	f.run(writeEffect, Config{MaxAttempts: 1})
	f.expectOnce(1)
}

func TestShutdownAbandonsAStuckHandler(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.publishRange(1, 1)

	gate := newGate()
	defer gate.open()

	r := f.run(gate.passThenWrite, Config{ShutdownTimeout: 10 * time.Millisecond})
	<-gate.entered
	r.cancel()

	if err := r.wait(); !errors.Is(err, ErrHandlerStuck) {
		t.Errorf("Run = %v, want ErrHandlerStuck", err)
	}
}

func TestShutdownWaitsUntilItsNaksHaveArrived(t *testing.T) {
	t.Parallel()

	// With this ack wait, the nak is the only acknowledgement of any kind.
	f := newFixture(t)
	f.sourceConfig.AckWait = time.Hour
	f.publishRange(1, 1)
	acknowledgements := f.countRequests("$JS.ACK.>")

	distant := *f
	distant.js = testenv.JetStream(t, testenv.DelayProxy(t, f.natsURL, 200*time.Millisecond))

	gate := newGate()
	defer gate.open()

	r := distant.run(gate.passThenWrite, Config{ShutdownTimeout: 10 * time.Millisecond})
	<-gate.entered
	r.cancel()

	if err := r.wait(); !errors.Is(err, ErrHandlerStuck) {
		t.Fatalf("Run = %v, want ErrHandlerStuck", err)
	}

	if n := acknowledgements(); n != 1 {
		t.Errorf("the server has received %d naks, want 1", n)
	}
}

func TestShutdownInterruptsTheRateLimiter(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.publishRange(1, 9)

	r := f.run(writeEffect, Config{Workers: 4, MaxRate: 0.001, ShutdownTimeout: time.Hour})
	f.eventually("1", "SELECT count(*) FROM effect")
	r.stop()

	f.run(writeEffect, Config{})
	f.expectOnce(9)
}
