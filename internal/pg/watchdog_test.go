package pg_test

import (
	"context"
	"net"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

func open(t *testing.T, cfg pg.Config) *pg.Conn {
	t.Helper()

	conn, err := pg.Connect(t.Context(), cfg, "test")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Release(t.Context()) })

	return conn
}

func openPool(t *testing.T, cfg pg.Config) *pg.Pool {
	t.Helper()

	pool, err := pg.NewPool(t.Context(), cfg, func() string { return "test" })
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(pool.Close)

	return pool
}

func TestRequestsEndWhenTheServerStopsResponding(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	url := testenv.Postgres(t).NewDatabase(t)
	ctx := testenv.Context(t, testenv.Timeout)

	// After a heal, new connections reach the server, as when a firewall has forgotten only the old ones.
	silent := testenv.NewProxy(t, testenv.AddressOf(t, url))
	healed := testenv.NewProxy(t, testenv.AddressOf(t, url))
	cfg := pg.Config{URL: silent.URL(url)}

	reading := open(t, cfg)
	writing := open(t, cfg)
	forgotten := open(t, pg.Config{URL: healed.URL(url)})

	pool := openPool(t, cfg)
	if err := pool.Ping(ctx); err != nil {
		t.Fatal(err)
	}

	replicating, err := replication.Connect(ctx, replication.Config(cfg), "test")
	if err != nil {
		t.Fatal(err)
	}
	defer replicating.Close()

	silent.Hold()
	healed.Hold()
	healed.Heal()

	requests := map[string]func() error{
		"read":        func() error { return reading.Ping(ctx) },
		"large write": func() error { return pg.Exec(ctx, writing, "write", "SELECT $1::text", strings.Repeat("x", 64<<20)) },
		"forgotten":   func() error { return forgotten.Ping(ctx) },
		"pool":        func() error { return pool.Ping(ctx) },
		"replication": func() error { return replicating.SetFailover(ctx, "slot") },
	}

	results := map[string]chan error{}
	for name, request := range requests {
		result := make(chan error, 1)
		results[name] = result

		go func() { result <- request() }()
	}

	for name, result := range results {
		if err := <-result; ctx.Err() != nil || !fault.Is(err, fault.CodePostgresUnreachable) {
			t.Errorf("%s: %v, want an unreachable server before the deadline", name, err)
		}
	}
}

func TestLongStatementOutlastsTheWatchdog(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	url := testenv.Postgres(t).NewDatabase(t)

	limitedRole := testenv.UniqueName("limited")
	testenv.Exec(t, url, "CREATE ROLE "+limitedRole+" LOGIN CONNECTION LIMIT 1")

	logins := map[string]string{
		"inquiries are answered": url,
		"inquiries are refused":  testenv.WithUser(t, url, limitedRole, ""),
	}

	for name, login := range logins {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			// The first dial is the connection itself. Two failed inquiries would close it instead of making a third.
			const wantDials = 4

			dials := make(chan struct{}, 100)
			dial := func(ctx context.Context, network, address string) (net.Conn, error) {
				dials <- struct{}{}

				return new(net.Dialer).DialContext(ctx, network, address)
			}

			holder := testenv.Connect(t, url)
			if _, err := holder.Exec(t.Context(), "SELECT pg_advisory_lock(hashtext($1))", name); err != nil {
				t.Fatal(err)
			}

			conn := open(t, pg.Config{URL: login, DialFunc: dial})
			result := make(chan error, 1)

			go func() { result <- pg.Exec(t.Context(), conn, "lock", "SELECT pg_advisory_lock(hashtext($1))", name) }()

			for range wantDials {
				select {
				case <-dials:
				case err := <-result:
					t.Fatalf("the statement has ended early: %v", err)
				}
			}

			holder.Close(t.Context())

			if err := <-result; err != nil {
				t.Error(err)
			}
		})
	}
}
