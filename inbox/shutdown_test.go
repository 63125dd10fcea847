package inbox

import (
	"errors"
	"testing"
	"time"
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
