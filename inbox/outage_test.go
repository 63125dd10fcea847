package inbox

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestRedeliveryAfterALostAckIsDeduplicated(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	f.publishRange(1, 1)

	gate := newGate()
	proxied, proxy := f.proxyNATS()
	proxied.run(gate.passThenWrite, Config{})

	<-gate.entered
	proxy.Cut()
	gate.open()
	f.eventually("1", "SELECT count(*) FROM inbox")

	proxy.Heal()
	f.expectOnce(1)
}

func TestDatabaseOutageLosesNothing(t *testing.T) {
	t.Parallel()

	gate := newGate()
	passOnce := sync.OnceFunc(gate.pass)
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		passOnce()
		return writeEffect(ctx, tx, event)
	}

	cluster := testenv.CopyPostgres(t, nil)
	f := newFixtureOn(t, cluster, testenv.NATS(t).URL())
	f.publishRange(1, 20)
	r := f.run(handler, Config{MaxAttempts: 1})

	<-gate.entered
	must(t, cluster.Stop(f.ctx(), devstack.StopImmediate))
	gate.open()
	r.waitLogged("the database cannot be used")

	must(t, cluster.Start(f.ctx()))
	f.expectOnce(20)
	r.waitLogged("the database can be used again")
}

func TestNATSOutageLosesNothing(t *testing.T) {
	t.Parallel()

	server := testenv.NATS(t)
	f := newFixtureOn(t, testenv.Postgres(t), server.URL())
	f.publishRange(1, 5)
	r := f.run(writeEffect, Config{})
	f.expectOnce(5)

	server.Stop()
	r.waitLogged("messages cannot be fetched")

	server.Start()
	testenv.Eventually(t, testenv.Timeout, func() error {
		_, err := f.js.Stream(t.Context(), f.stream)
		return err
	})

	f.publishRange(6, 10)
	f.expectOnce(10)
}

func TestProcessWithoutItsDatabaseLeavesEventsToOthers(t *testing.T) {
	t.Parallel()

	inBothModes(t, func(_ *testing.T, f *fixture) {
		proxied, proxy := f.proxyDatabase()
		partitioned := proxied.run(writeEffect, Config{})
		f.publishVersions(3, 1, 3)
		f.expectAcked()

		proxy.Cut()
		f.publishVersions(3, 4, 6)
		partitioned.waitLogged("the database cannot be used")

		f.run(writeEffect, Config{})
		f.expectOnce(18)

		proxy.Heal()
		if f.ordered() {
			f.expectOrder()
		}
	})
}

func TestHalfOpenConnectionsAreReplaced(t *testing.T) {
	t.Parallel()

	entered := make(chan struct{}, 100)
	handler := func(ctx context.Context, tx pgx.Tx, event Event) error {
		entered <- struct{}{}
		if _, err := tx.Exec(ctx, "SELECT pg_sleep(0.1)"); err != nil {
			return err
		}
		return writeEffect(ctx, tx, event)
	}

	f := newFixture(t)
	f.publishRange(1, 10)
	proxied, proxy := f.proxyDatabase()
	proxied.run(handler, Config{HandlerTimeout: time.Second})
	<-entered
	<-entered

	// As in a failover, existing connections go silent without being reset, while new ones work.
	proxy.Hold()
	f.exec(`
		SELECT pg_terminate_backend(pid) FROM pg_stat_activity
		WHERE datname = current_database() AND pid <> pg_backend_pid()`)
	proxy.Heal()

	f.expectOnce(10)
	proxy.Drop()
}

func TestReadOnlyConnectionsAreReplaced(t *testing.T) {
	t.Parallel()

	f := newFixture(t)
	r := f.run(writeEffect, Config{MaxAttempts: 1})
	r.waitLogged("handling events")

	// This session predates the setting, so it can still revert it.
	admin := testenv.Connect(t, f.databaseURL)
	exec := func(sql string) {
		_, err := admin.Exec(t.Context(), sql)
		must(t, err)
	}

	alterDatabase := "ALTER DATABASE " + testenv.DatabaseName(t, f.databaseURL)
	exec(alterDatabase + " SET default_transaction_read_only = on")
	r.store.pool.Reset()

	f.publishRange(1, 10)
	r.waitLogged("read-only")

	exec(alterDatabase + " RESET default_transaction_read_only")
	f.publishRange(11, 20)
	f.expectOnce(20)
}

func TestBlockedSchemaCheckIsReportedAndRetried(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	f := newFixture(t)
	f.publishRange(1, 1)

	tx := f.begin()
	_, err := tx.Exec(f.ctx(), "LOCK TABLE inbox_migration")
	must(t, err)

	f.run(writeEffect, Config{}).waitLogged("cannot read the schema version")

	must(t, tx.Rollback(f.ctx()))
	f.expectOnce(1)
}

func TestExhaustedPoolIsNotBlamedOnTheDatabase(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	f := newFixture(t)
	pool := f.pool()
	r := f.runOn(pool, writeEffect, Config{})
	r.waitLogged("handling events")

	var held []*pgxpool.Conn
	for range pool.Config().MaxConns {
		conn, err := pool.Acquire(t.Context())
		must(t, err)
		t.Cleanup(conn.Release)

		held = append(held, conn)
	}

	f.publishRange(1, 1)
	r.waitLogged("the pool has no free connection")

	for _, conn := range held {
		conn.Release()
	}

	f.expectOnce(1)
	r.expectNotLogged("the database cannot be used: handling is paused")
}
