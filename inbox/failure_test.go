package inbox

import (
	"context"
	"errors"
	"runtime"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
)

func TestDeadLetterIsRetriedOnRequest(t *testing.T) {
	t.Parallel()

	var fixed atomic.Bool
	var failures atomic.Int32
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		if !fixed.Load() {
			failures.Add(1)
			return Permanent(errors.New("no such customer"))
		}
		return writeEffect(ctx, tx, event)
	}

	f := newFixture(t)
	f.publishRange(1, 2)
	f.run(handler, Config{})

	f.expectAcked()
	f.eventually("2", `
		SELECT count(*) FROM inbox_dead_letter
		WHERE reason_code = 'permanent' AND reason = 'no such customer' AND attempts = 1`)
	if n := failures.Load(); n != 2 {
		t.Errorf("the handler was called %d times, want 2", n)
	}

	// A failed retry consumes the request and leaves the dead letter unresolved.
	const retryFirstSQL = "UPDATE inbox_dead_letter SET retry_requested_at = now() WHERE stream_sequence = 1"
	f.exec(retryFirstSQL)
	f.eventually("2", `
		SELECT attempts FROM inbox_dead_letter
		WHERE stream_sequence = 1 AND retry_requested_at IS NULL AND resolved_at IS NULL`)

	fixed.Store(true)
	f.exec(retryFirstSQL)
	f.eventually("retried", "SELECT resolution FROM inbox_dead_letter WHERE resolved_at IS NOT NULL")

	// Replaying the other dead letter does not retry it: the message is a duplicate.
	f.replay(2)
	f.expectAcked()
	f.expectQuery(eventID(1)+" 1", "SELECT event_id || ' ' || version FROM effect")
}

func TestShutdownPreservesARetryRequest(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.publishRange(1, 1)
	failing := f.run(failOn(1), Config{MaxAttempts: 1})
	f.expectAcked()
	failing.stop()

	gate := newGate()
	interrupted := f.run(gate.blockUntilCanceled, Config{ShutdownTimeout: time.Nanosecond})
	f.exec(requestRetrySQL)
	<-gate.entered
	interrupted.stop()

	f.run(writeEffect, Config{})
	f.eventually("retried", "SELECT resolution FROM inbox_dead_letter")
}

func TestGoexitInARetryStopsTheConsumer(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.publishRange(1, 1)
	failing := f.run(failOn(1), Config{MaxAttempts: 1})
	f.expectAcked()
	failing.stop()

	exit := func(context.Context, pgx.Tx, Event) error {
		runtime.Goexit()

		return nil
	}

	exiting := f.run(exit, Config{})
	f.exec(requestRetrySQL)

	if err := exiting.wait(); !errors.Is(err, errGoexit) {
		t.Errorf("Run returned %v, want %v", err, errGoexit)
	}
}

func TestRepeatedlyCrashingEventBecomesADeadLetter(t *testing.T) {
	t.Parallel()

	// Like a crash, Goexit stops the consumer without recording a failure.
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		if event.ID == eventID(2) {
			runtime.Goexit()
		}
		return writeEffect(ctx, tx, event)
	}

	f := newFixture(t)
	f.sourceConfig.AckWait = 100 * time.Millisecond
	f.publishRange(1, 4)

	for f.query("SELECT count(*) FROM inbox_dead_letter") == "0" {
		r := f.runOn(f.poolOfOne(), handler, Config{Workers: 1, MaxAttempts: 2})
		waitUntil(t, "the consumer crashes or stores a dead letter", func() bool {
			return len(r.done) > 0 || r.countLogged("dead letter") > 0
		})

		r.cancel()
		_ = r.wait() // Run fails in every round but the last.
	}

	f.expectAcked()
	f.expectQuery(eventID(2)+" crash", "SELECT event_id || ' ' || reason_code FROM inbox_dead_letter")
	f.eventually("3", "SELECT count(*) FROM effect")
}

func TestEventHandledElsewhereIsNotADeadLetter(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.publishRange(1, 1)
	msg := f.fetchElsewhere(1)[0]

	// Another process commits the event before this one records its own failed attempt.
	other := f.claimElsewhere(1)
	must(t, other.Commit(t.Context()))

	r := f.run(writeEffect, Config{})
	r.waitLogged("handling events")
	r.queue.setPaused(true)
	j := &job{event: Decode(msg), msg: delivery{conn: r.source.js.Conn(), reply: msg.Reply(), requestedAt: time.Now(), sourceCreatedAt: r.source.consumer.CachedInfo().Created}}
	r.queue.add(j)

	finished := r.retryOrGiveUp(t.Context(), j, Permanent(errInjected))
	if !finished || j.result != resultDuplicate {
		t.Errorf("got finished=%t and result %q, want a finished duplicate", finished, j.result)
	}
	r.expectNotLogged("dead letter")
	f.expectAcked()
}
