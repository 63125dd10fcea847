package inbox

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestEachEventIsHandledOnce(t *testing.T) {
	t.Parallel()
	for _, batch := range []int{1, 10} {
		t.Run(fmt.Sprint("batch ", batch), func(t *testing.T) {
			t.Parallel()
			f := newFixture(t)
			f.publishMany(1, 100)
			f.publish(7, "7", 1, "Nats-Msg-Id", uuid(7)+"~1:0/1:1", "Outbox-Republished", "replay")
			for range 2 {
				f.run(insert, func(c *Config) { c.Batch = batch })
			}
			f.expectOnce(100)
		})
	}
}

func TestMessagesWithoutAnIDAreHandledOnceEach(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	for range 3 {
		f.publishMsg(&nats.Msg{Subject: f.stream + ".x", Data: []byte("same")})
	}
	r := f.run(insert)
	f.expectOnce(3)
	r.stop()
	// A new stream has the same sequences for other messages.
	testenv.DeleteStream(t, f.js, f.stream)
	f.createStream()
	f.publishMsg(&nats.Msg{Subject: f.stream + ".x", Data: []byte("same")})
	f.run(insert)
	f.expectOnce(4)
}

func TestTwoConsumersWithTheSameEventHaveOneEffect(t *testing.T) {
	t.Parallel()
	natsURL := testenv.NATS(t).URL()
	for _, isolation := range []string{"read committed", "serializable"} {
		for _, end := range []string{"commits", "rolls back", "loses its connection"} {
			t.Run(isolation+", the first "+end, func(t *testing.T) {
				t.Parallel()
				f := newFixtureOn(t, testenv.Postgres(t), natsURL)
				entered, leave := make(chan struct{}), make(chan struct{})
				var first sync.Once
				handler := func(ctx context.Context, tx pgx.Tx, e Event) error {
					var err error
					first.Do(func() {
						close(entered)
						<-leave
						switch end {
						case "rolls back":
							err = errNotYet
						case "loses its connection":
							err = tx.Conn().Close(ctx)
						}
					})
					return errors.Join(err, insert(ctx, tx, e))
				}
				durables := []string{"one", "two"} // each gets the message
				for _, f.config.Durable = range durables {
					f.runOn(f.pool("default_transaction_isolation="+isolation), f.consumer(), handler)
				}
				f.publishMany(1, 1)
				<-entered
				f.eventually("1", "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'")
				close(leave)
				for _, f.config.Durable = range durables {
					f.expectOnce(1)
				}
				if got := f.query("SELECT count(*) FROM inbox_dead_letter"); got != "0" {
					t.Errorf("%s dead letters", got)
				}
			})
		}
	}
}

func TestLostRacesOfTransactionsAreNoAttempts(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	testenv.Exec(t, f.databaseURL, "CREATE TABLE total (n int NOT NULL)", "INSERT INTO total VALUES (0)")
	f.publishMany(1, 60)
	var lost atomic.Int32
	r := f.runOn(f.pool("default_transaction_isolation=serializable"), f.consumer(), func(ctx context.Context, tx pgx.Tx, e Event) error {
		var n int
		if err := tx.QueryRow(ctx, "SELECT n FROM total").Scan(&n); err != nil {
			return err
		}
		if _, err := tx.Exec(ctx, "UPDATE total SET n = $1", n+1); err != nil {
			lost.Add(1)
			return err
		}
		return insert(ctx, tx, e)
	}, func(c *Config) { c.Workers, c.MaxAttempts = 4, 1 })
	f.expectOnce(60)
	if got := f.query("SELECT n FROM total"); got != "60" || lost.Load() == 0 || strings.Contains(r.logs.String(), "handling failed") {
		t.Errorf("the total is %s, want 60; %d races were lost", got, lost.Load())
	}
}

func TestHeldMessagesAreNotHandledElsewhere(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.publishMany(1, 8)
	var starts atomic.Int32
	for range 2 {
		f.run(func(ctx context.Context, tx pgx.Tx, e Event) error {
			starts.Add(1)
			_, err := tx.Exec(ctx, "SELECT pg_sleep(0.7)") // so the last one waits longer than the ack wait
			return errors.Join(err, insert(ctx, tx, e))
		})
	}
	f.expectOnce(8)
	if n := starts.Load(); n != 8 {
		t.Errorf("the handler was started %d times for 8 events", n)
	}
}

func TestLostAcknowledgementIsADuplicate(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	_, host, _ := strings.Cut(f.natsURL, "://")
	proxy := testenv.NewProxy(t, host)
	entered, leave := make(chan struct{}), make(chan struct{})
	f.publishMany(1, 1)
	f.runOn(f.pool(), f.consumerBy(testenv.JetStream(t, proxy.URL(f.natsURL))), func(ctx context.Context, tx pgx.Tx, e Event) error {
		close(entered) // a second call would panic
		<-leave
		return insert(ctx, tx, e)
	})
	<-entered
	proxy.Cut()
	close(leave)
	f.eventually("1", "SELECT count(*) FROM inbox")
	proxy.Heal()
	f.expectOnce(1)
}

func TestOutageOfTheDatabaseLosesNothing(t *testing.T) {
	t.Parallel()
	cluster := testenv.NewPostgres(t, devstack.PostgresOptions{})
	f := newFixtureOn(t, cluster, testenv.NATS(t).URL())
	f.publishMany(1, 20)
	entered, leave := make(chan struct{}), make(chan struct{})
	var first sync.Once
	r := f.run(func(ctx context.Context, tx pgx.Tx, e Event) error {
		first.Do(func() { close(entered); <-leave })
		return insert(ctx, tx, e)
	}, func(c *Config) { c.MaxAttempts = 1 })
	<-entered
	ctx := testenv.Context(t, testenv.Deadline)
	if err := cluster.Stop(ctx, devstack.StopImmediate); err != nil {
		t.Fatal(err)
	}
	close(leave)
	r.logged("the database cannot be used", 1)
	if err := cluster.Start(ctx); err != nil {
		t.Fatal(err)
	}
	f.expectOnce(20)
	r.logged("the database can be used again", 1)
}

func TestOutageOfNATSLosesNothing(t *testing.T) {
	t.Parallel()
	server := testenv.NATS(t)
	f := newFixtureOn(t, testenv.Postgres(t), server.URL())
	f.publishMany(1, 5)
	r := f.run(insert)
	f.expectOnce(5)
	server.Stop()
	r.logged("messages cannot be fetched", 1)
	server.Start()
	testenv.Eventually(t, testenv.Deadline, func() error {
		_, err := f.js.Stream(t.Context(), f.stream)
		return err
	})
	f.publishMany(6, 10)
	f.expectOnce(10)
}

func TestProcessWithoutItsDatabaseLeavesEventsToOthers(t *testing.T) {
	t.Parallel()
	for name, newFixture := range map[string]func(testing.TB) *fixture{"shared": newFixture, "ordered": newOrderedFixture} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newFixture(t)
			with := func(c *Config) { c.Ordered = name == "ordered" }
			proxy := testenv.NewProxy(t, testenv.AddressOf(t, f.databaseURL))
			far := *f
			far.databaseURL = proxy.URL(f.databaseURL)
			first := far.run(insert, with)
			f.publishTurns(3, 1, 3)
			f.expectAcked()
			proxy.Cut()
			f.publishTurns(3, 4, 6)
			first.logged("the database cannot be used", 1)
			f.run(insert, with)
			f.expectOnce(18)
			if proxy.Heal(); name == "ordered" {
				f.expectOrder()
			}
		})
	}
}

// As after a failover: the machine of the old server is gone, and says so to nobody.
func TestSilentlyDeadConnectionsAreReplaced(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	proxy := testenv.NewProxy(t, testenv.AddressOf(t, f.databaseURL))
	far := *f
	far.databaseURL = proxy.URL(f.databaseURL)
	f.publishMany(1, 10)
	entered := make(chan struct{}, 100)
	far.run(func(ctx context.Context, tx pgx.Tx, e Event) error {
		entered <- struct{}{}
		_, err := tx.Exec(ctx, "SELECT pg_sleep(0.1)")
		return errors.Join(err, insert(ctx, tx, e))
	}, func(c *Config) { c.HandlerTimeout = time.Second })
	<-entered
	<-entered
	proxy.Hold()
	testenv.Exec(t, f.databaseURL,
		"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()")
	proxy.Heal() // for new connections
	f.expectOnce(10)
	proxy.Drop()
}

// A process that is frozen in a transaction holds the inbox row of its event.
func TestEventThatAnotherTransactionHoldsKeepsNoWorker(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	frozen := f.hold(1)
	f.publishMany(1, 20)
	r := f.runOn(f.pool("lock_timeout=100ms"), f.consumer(), insert, func(c *Config) { c.Workers, c.MaxAttempts = 1, 1 })
	f.eventually("19", "SELECT count(*) FROM effect")
	r.logged(errLocked.Error(), 1)
	if err := frozen.Commit(t.Context()); err != nil {
		t.Fatal(err)
	}
	r.stop() // the event comes again after lockDelay, or to a new process after its ack wait
	if got := f.query("SELECT count(*) FROM inbox_attempt"); got != "0" {
		t.Errorf("%s attempts are counted", got)
	}
}
