package inbox

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// runCoreScenario takes a consumer through every statement and request of the package: batches, a
// duplicate, a retry, a dead letter and its retry, the version guard, pruning and a large message.
// The consumer connects as restricted does.
func (f *fixture) runCoreScenario(restricted *fixture, cfg Config) *runningConsumer {
	f.tb.Helper()

	f.publishRange(1, 12)
	f.replay(3)
	f.publishMsg(padded(f.message(13, "13", 1), 20_000))

	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		if event.ID == eventID(2) && event.Delivery > 0 {
			return errInjected
		}
		return writeEffect(ctx, tx, event)
	}

	cfg.Batch = 4
	cfg.MaxAttempts = 2
	cfg.VersionGuard = true
	cfg.Retention = time.Hour
	r := restricted.start(restricted.pool(), handler, cfg)
	f.expectAcked()

	deadLetters := cfg.Table.qualify("{schema}.inbox_dead_letter")
	f.exec("UPDATE " + deadLetters + " SET retry_requested_at = now()")
	f.eventually("retried", "SELECT resolution FROM "+deadLetters)

	f.expectQuery("13/13", "SELECT count(*) || '/' || count(DISTINCT event_id) FROM effect")
	r.expectNotLogged("cannot")

	return r
}

// behindPgBouncer returns a copy of f that connects through PgBouncer in transaction mode, as a role
// with only the documented privileges on table.
func (f *fixture) behindPgBouncer(table Table, settings ...string) *fixture {
	f.tb.Helper()

	role := testenv.UniqueName("billing")
	must(f.tb, table.Migrate(f.ctx(), f.pool()))
	f.exec("CREATE ROLE "+role+" LOGIN", "GRANT INSERT ON effect TO "+role)
	for _, grant := range regexp.MustCompile(`GRANT .*;`).FindAllString(setup.ConsumerNotes(table.schema()), -1) {
		f.exec(strings.ReplaceAll(grant, "billing", role))
	}

	// Rotating the server connections exposes any reliance on the session.
	settings = append(settings, "pool_mode = transaction", "server_round_robin = 1")

	pooled := *f
	pooled.databaseURL = testenv.PgBouncer(f.tb, testenv.WithUser(f.tb, f.databaseURL, role, ""), settings...)

	return &pooled
}

func TestEachQueryModeWorksBehindPgBouncer(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for _, mode := range []string{"cache_describe", "describe_exec", "exec", "simple_protocol"} {
		t.Run(mode, func(t *testing.T) {
			t.Parallel()

			f := newOrderedFixture(t)
			table := Table{Schema: "Other Schema"}
			pooled := f.behindPgBouncer(table)
			pooled.databaseURL += "&default_query_exec_mode=" + mode

			must(t, table.Migrate(t.Context(), pooled.pool()))
			f.runCoreScenario(pooled, Config{Table: table})
			f.expectQuery("0", "SELECT count(*) FROM public.inbox")
		})
	}
}

func TestLostPreparedStatementsStopRun(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// The reset query discards prepared statements after every transaction.
	f := newFixture(t)
	pooled := f.behindPgBouncer(Table{}, "server_reset_query_always = 1")
	f.publishRange(1, 20)

	err := pooled.run(writeEffect, Config{MaxAttempts: 1}).wait()
	expectInvalidConfig(t, err, "default_query_exec_mode")
	f.expectQuery("0", "SELECT count(*) FROM inbox_attempt")
}

// newLimitedFixture returns a fixture whose account has the given JetStream limits.
func newLimitedFixture(t *testing.T, limits string) *fixture {
	const config = `accounts { app { jetstream { %s }, users: [{user: app, password: app}] } }`

	server := testenv.NATS(t, fmt.Sprintf(config, limits))

	return newFixtureOn(t, testenv.Postgres(t), testenv.WithUser(t, server.URL(), "app", "app"))
}

func TestNewConsumerAdaptsToLimits(t *testing.T) {
	t.Parallel()

	t.Run("server", func(t *testing.T) {
		t.Parallel()

		const config = "jetstream { store_dir: %q, limits { max_ack_pending: 5, max_request_batch: 2 } }"

		server := testenv.NATS(t, fmt.Sprintf(config, t.TempDir()))
		f := newFixtureOn(t, testenv.Postgres(t), server.URL())
		r := f.runCoreScenario(f, Config{})

		if got := r.source.consumer.CachedInfo().Config; got.MaxAckPending != 5 || got.MaxRequestBatch != 2 {
			t.Errorf("got max_ack_pending %d and max_batch %d, want 5 and 2", got.MaxAckPending, got.MaxRequestBatch)
		}
	})

	t.Run("account", func(t *testing.T) {
		t.Parallel()

		f := newLimitedFixture(t, "max_ack_pending: 5, max_consumers: 1")
		f.runCoreScenario(f, Config{})

		second, err := New(f.pool(), f.js, writeEffect, Config{Name: "mail", Stream: f.stream})
		must(t, err)
		if err := second.Run(f.ctx()); err == nil || !strings.Contains(err.Error(), "maximum consumers limit") {
			t.Errorf("Run = %v, want an error that names the limit", err)
		}
	})

	t.Run("stream", func(t *testing.T) {
		t.Parallel()

		f := newOrderedFixture(t)
		f.updateStream(func(config *jetstream.StreamConfig) {
			config.ConsumerLimits = jetstream.StreamConsumerLimits{MaxAckPending: 3, InactiveThreshold: time.Hour}
		})

		r := f.runCoreScenario(f, Config{})
		r.waitLogged("inactive_threshold is set")

		must(t, f.js.DeleteConsumer(f.ctx(), f.stream, "billing"))
		if err := r.wait(); err == nil || !strings.Contains(err.Error(), "inactive_threshold") {
			t.Errorf("Run = %v, want an error that names the limit", err)
		}
	})
}

func (f *fixture) updateStream(change func(*jetstream.StreamConfig)) {
	f.tb.Helper()

	stream, err := f.js.Stream(f.ctx(), f.stream)
	must(f.tb, err)

	config := stream.CachedInfo().Config
	change(&config)
	_, err = f.js.UpdateStream(f.ctx(), config)
	must(f.tb, err)
}

func TestRequestsStayWithinTheConsumersLimits(t *testing.T) {
	t.Parallel()

	inBothModes(t, func(_ *testing.T, f *fixture) {
		f.sourceConfig.MaxRequestBatch = 3
		f.sourceConfig.MaxRequestMaxBytes = 4000 // This is less than the largest message.
		f.sourceConfig.MaxRequestExpires = 50 * time.Millisecond
		f.sourceConfig.BackOff = []time.Duration{time.Second, 500 * time.Millisecond}
		f.ensureSource()

		f.runCoreScenario(f, Config{})
	})
}

func TestSurplusProcessesNameMaxWaiting(t *testing.T) {
	t.Parallel()

	inBothModes(t, func(t *testing.T, f *fixture) {
		f.sourceConfig.MaxWaiting = 1
		one := f.run(writeEffect, Config{})
		two := f.run(writeEffect, Config{})
		waitUntil(t, "a process names the limit", func() bool {
			return one.countLogged("MaxWaiting")+two.countLogged("MaxWaiting") > 0
		})

		f.publishRange(1, 20)
		f.expectOnce(20)
	})
}

func TestRunningConsumerNoticesEdits(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.sourceConfig.MaxAckPending = 1
	f.publishRange(1, 2)

	r := f.run(failOn(1), Config{MinBackoff: time.Hour, MaxBackoff: time.Hour})
	r.waitLogged("max_ack_pending is reached")

	_, err := f.js.PauseConsumer(f.ctx(), f.stream, "billing", time.Now().Add(time.Hour))
	must(t, err)
	r.waitLogged("is paused")

	f.sourceConfig.MaxDeliver = 5
	f.ensureSource()
	expectInvalidConfig(t, r.wait(), "max_deliver")
}

func TestMissingPermissionsStopRun(t *testing.T) {
	t.Parallel()

	denied := []string{"$JS.API.STREAM.MSG.GET", "$JS.API.CONSUMER.MSG.NEXT", "$JS.ACK"}

	users := `{user: admin, password: admin}`
	for i, prefix := range denied {
		users += fmt.Sprintf(`, {user: u%d, password: p, permissions: {publish: {deny: ["%s.>"]}}}`, i, prefix)
	}
	server := testenv.NATS(t, "authorization { users: ["+users+"] }")

	for i, prefix := range denied {
		t.Run(prefix, func(t *testing.T) {
			t.Parallel()

			f := newFixtureOn(t, testenv.Postgres(t), testenv.WithUser(t, server.URL(), "admin", "admin"))
			f.sourceConfig = sourceConfig("billing", true)
			f.publishRange(1, 1)

			f.js = testenv.JetStream(t, testenv.WithUser(t, server.URL(), fmt.Sprint("u", i), "p"))
			err := f.start(f.pool(), writeEffect, Config{}).wait()
			if !errors.Is(err, nats.ErrPermissionViolation) || !strings.Contains(err.Error(), prefix) {
				t.Errorf("Run = %v, want a permission violation for %s", err, prefix)
			}
		})
	}
}

const retentionWarning = "may have removed unread events"

func TestRetentionOfUnreadEventsIsReported(t *testing.T) {
	t.Parallel()

	for _, filtered := range []bool{false, true} {
		t.Run(fmt.Sprint("filtered ", filtered), func(t *testing.T) {
			t.Parallel()

			f := newFixture(t)
			if filtered {
				f.sourceConfig.FilterSubject = f.stream + ".order.>"
			}
			f.updateStream(func(config *jetstream.StreamConfig) { config.MaxMsgs = 5 })

			// Removing events that have been handled is no cause for a warning.
			r := f.run(writeEffect, Config{})
			for n := 1; n <= 8; n++ {
				f.publishRange(n, n)
				f.expectAcked()
			}
			r.stop()
			r.expectNotLogged(retentionWarning)

			f.publishRange(9, 20)
			f.run(writeEffect, Config{}).waitLogged(retentionWarning)
		})
	}
}

func TestPurgeOfABacklogIsReported(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.sourceConfig.MaxAckPending = 1
	f.publishRange(1, 10)

	r := f.run(failOn(1), Config{MinBackoff: time.Hour, MaxBackoff: time.Hour})
	// A purge is noticed by comparison, so the monitor must have seen the backlog first.
	r.waitLogged("max_ack_pending is reached")

	stream, err := f.js.Stream(f.ctx(), f.stream)
	must(t, err)
	must(t, stream.Purge(f.ctx()))

	r.waitLogged(retentionWarning)
}
