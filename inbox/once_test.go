package inbox

import (
	"context"
	"fmt"
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestEachEventIsHandledOnce(t *testing.T) {
	t.Parallel()

	for _, batch := range []int{1, 10} {
		t.Run(fmt.Sprint("batch ", batch), func(t *testing.T) {
			t.Parallel()

			f := newFixture(t)
			f.publishRange(1, 100)
			f.replay(7)
			f.replay(100) // This is likely to share a batch with the original.

			f.run(writeEffect, Config{Batch: batch})
			f.run(writeEffect, Config{Batch: batch})

			f.expectOnce(100)
		})
	}
}

func TestMessagesWithoutAnIDAreHandledOnceEach(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	msg := &nats.Msg{Subject: f.stream + ".x", Data: []byte("same")}
	for range 3 {
		f.publishMsg(msg)
	}

	r := f.run(writeEffect, Config{})
	f.expectOnce(3)
	r.stop()

	// A recreated stream reuses the sequence numbers.
	testenv.DeleteStream(t, f.js, f.stream)
	f.createStream()
	f.publishMsg(msg)

	f.run(writeEffect, Config{})
	f.expectOnce(4)
}

func TestConcurrentDeliveriesTakeEffectOnce(t *testing.T) {
	t.Parallel()

	natsURL := testenv.NATS(t).URL()
	outcomes := map[string]Handler{
		"commits":    writeEffect,
		"rolls back": failOn(1),
		"loses its connection": func(ctx context.Context, tx pgx.Tx, event Event) error {
			if err := tx.Conn().Close(ctx); err != nil {
				return err
			}
			return writeEffect(ctx, tx, event)
		},
	}

	for _, isolation := range []string{"read committed", "serializable"} {
		for name, firstCall := range outcomes {
			t.Run(isolation+", the first "+name, func(t *testing.T) {
				t.Parallel()
				testConcurrentDeliveries(newFixtureOn(t, testenv.Postgres(t), natsURL), isolation, firstCall)
			})
		}
	}
}

// testConcurrentDeliveries delivers one event to two consumers of the same name. The faster one runs
// firstCall once the other is blocked on the inbox row.
func testConcurrentDeliveries(f *fixture, isolation string, firstCall Handler) {
	gate := newGate()

	var calls atomic.Int32
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		if calls.Add(1) == 1 {
			gate.pass()
			return firstCall(ctx, tx, event)
		}
		return writeEffect(ctx, tx, event)
	}

	durables := []string{"one", "two"}
	for _, durable := range durables {
		f.sourceConfig.Durable = durable
		f.runOn(f.pool("default_transaction_isolation="+isolation), handler, Config{})
	}

	f.publishRange(1, 1)
	<-gate.entered
	f.eventually("1", `
		SELECT count(*) FROM pg_stat_activity
		WHERE datname = current_database() AND wait_event_type = 'Lock'`)
	gate.open()

	for _, durable := range durables {
		f.sourceConfig.Durable = durable
		f.expectOnce(1)
	}
	f.expectQuery("0", "SELECT count(*) FROM inbox_dead_letter")
}

func TestSerializationFailuresDoNotCountAsAttempts(t *testing.T) {
	t.Parallel()

	// Each conflict means that another event has committed, so none of them can run out of tries.
	const events = maxTransientTries - 2

	var reads, conflicts atomic.Int32
	twoHaveRead := make(chan struct{})

	increment := func(ctx context.Context, tx pgx.Tx, event Event) error {
		var n int
		if err := tx.QueryRow(ctx, "SELECT n FROM total").Scan(&n); err != nil {
			return err
		}

		if reads.Add(1) == 2 {
			close(twoHaveRead)
		}
		<-twoHaveRead

		if _, err := tx.Exec(ctx, "UPDATE total SET n = $1", n+1); err != nil {
			conflicts.Add(1)
			return err
		}
		return writeEffect(ctx, tx, event)
	}

	f := newFixture(t)
	f.exec("CREATE TABLE total (n int NOT NULL)", "INSERT INTO total VALUES (0)")
	f.publishRange(1, events)

	pool := f.pool("default_transaction_isolation=serializable")
	r := f.runOn(pool, increment, Config{Workers: 4, MaxAttempts: 1})

	f.expectOnce(events)
	f.expectQuery(strconv.Itoa(events), "SELECT n FROM total")
	r.expectNotLogged("handling failed")
	if conflicts.Load() == 0 {
		t.Error("the test provoked no conflict")
	}
}

func TestHeldMessagesAreNotHandledElsewhere(t *testing.T) {
	t.Parallel()

	// The handler is slow enough that queued messages outlast their ack wait.
	var calls atomic.Int32
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		calls.Add(1)
		if _, err := tx.Exec(ctx, "SELECT pg_sleep(0.7)"); err != nil {
			return err
		}
		return writeEffect(ctx, tx, event)
	}

	f := newFixture(t)
	f.publishRange(1, 8)
	f.run(handler, Config{})
	f.run(handler, Config{})

	f.expectOnce(8)
	if n := calls.Load(); n != 8 {
		t.Errorf("the handler was called %d times, want 8", n)
	}
}

func TestLockedEventDoesNotOccupyAWorker(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	frozen := f.claimElsewhere(1)
	f.publishRange(1, 20)

	r := f.runOn(f.pool("lock_timeout=100ms"), writeEffect, Config{Workers: 1, MaxAttempts: 1})
	f.eventually("19", "SELECT count(*) FROM effect")
	r.waitLogged(errLocked.Error())

	must(t, frozen.Commit(t.Context()))
	r.stop()
	f.expectQuery("0", "SELECT count(*) FROM inbox_attempt")
}
