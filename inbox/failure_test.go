package inbox

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const requestRetry = "UPDATE inbox_dead_letter SET retry_requested_at = now()"

func TestDeadLetterIsHandledAgainOnRequest(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.publishMany(1, 2)
	var fixed atomic.Bool
	var calls atomic.Int32
	f.run(func(ctx context.Context, tx pgx.Tx, e Event) error {
		if !fixed.Load() {
			calls.Add(1)
			return Permanent(errors.New("no such customer"))
		}
		return insert(ctx, tx, e)
	})
	f.expectAcked()
	f.eventually("2",
		"SELECT count(*) FROM inbox_dead_letter WHERE reason_code = 'permanent' AND reason = 'no such customer' AND attempts = 1")
	if n := calls.Load(); n != 2 {
		t.Errorf("the handler was called %d times, want once for each", n)
	}
	testenv.Exec(t, f.databaseURL, requestRetry+" WHERE stream_sequence = 1")
	f.eventually("2",
		"SELECT attempts FROM inbox_dead_letter WHERE stream_sequence = 1 AND retry_requested_at IS NULL AND resolved_at IS NULL")
	fixed.Store(true)
	testenv.Exec(t, f.databaseURL, requestRetry+" WHERE stream_sequence = 1")
	f.eventually("retried", "SELECT resolution FROM inbox_dead_letter WHERE resolved_at IS NOT NULL")
	// The other one is published again. It is a duplicate, since its dead letter waits for a retry.
	f.publish(2, "2", 1, "Nats-Msg-Id", uuid(2)+"~7", "Outbox-Republished", "replay")
	f.expectAcked()
	if got := f.query("SELECT event_id || version FROM effect"); got != uuid(1)+"1" {
		t.Errorf("effects of %s", got)
	}
}

func TestStopKeepsTheRequestForARetry(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.publishMany(1, 1)
	first := f.run(func(context.Context, pgx.Tx, Event) error { return Permanent(errNotYet) })
	f.expectAcked()
	first.stop()
	entered := make(chan struct{})
	r := f.run(func(ctx context.Context, _ pgx.Tx, _ Event) error {
		close(entered)
		<-ctx.Done()
		return ctx.Err()
	}, func(c *Config) { c.ShutdownTimeout = 1 })
	testenv.Exec(t, f.databaseURL, requestRetry)
	<-entered
	r.stop()
	f.run(insert)
	f.eventually("retried", "SELECT resolution FROM inbox_dead_letter")
}

// crash runs a consumer whose process seems to end with event 2, until that is a dead letter.
func (f *fixture) crash(change func(*Config)) {
	f.tb.Helper()
	for f.query("SELECT count(*) FROM inbox_dead_letter") == "0" {
		r := f.runOn(f.poolOfOne(), f.consumer(), func(ctx context.Context, tx pgx.Tx, e Event) error {
			if e.ID == uuid(2) {
				runtime.Goexit()
			}
			return insert(ctx, tx, e)
		}, change)
		testenv.Eventually(f.tb, testenv.Deadline, func() error {
			ended := len(r.done) > 0
			return expect("a crash or a dead letter", ended || strings.Contains(r.logs.String(), "dead letter"))
		})
		r.cancel()
		_ = r.wait()
	}
}

func TestEventThatKeepsCrashingIsADeadLetter(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.config.AckWait = 100 * time.Millisecond
	f.publishMany(1, 4)
	f.crash(func(c *Config) { c.MaxAttempts, c.Workers = 2, 1 })
	f.expectAcked()
	if got := f.query("SELECT event_id || ' ' || reason_code FROM inbox_dead_letter"); got != uuid(2)+" crash" {
		t.Errorf("the dead letters are %q", got)
	}
	f.eventually("3", "SELECT count(*) FROM effect")
}

// Another process has handled the event between the failure and its dead letter.
func TestEventHandledElsewhereIsNoDeadLetter(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.publishMany(1, 1)
	msg := f.fetchElsewhere(1)[0]
	other := f.hold(1)
	if err := other.Commit(t.Context()); err != nil {
		t.Fatal(err)
	}
	r := f.run(insert)
	r.queue.pause(true)
	j := &job{event: Decode(msg), msg: msg}
	r.queue.add(j)
	if !r.fail(t.Context(), j, Permanent(errNotYet)) || j.result != duplicate || strings.Contains(r.logs.String(), "dead letter") {
		t.Errorf("the result is %q", j.result)
	}
	f.expectAcked()
}
