package pg_test

import (
	"context"
	"net"
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// withHosts returns a URL that lists several addresses instead of its own.
func withHosts(t *testing.T, url string, addresses ...string) string {
	return strings.Replace(url, testenv.AddressOf(t, url), strings.Join(addresses, ","), 1)
}

func TestLastGoodHostIsTriedFirst(t *testing.T) {
	t.Parallel()

	url := testenv.Postgres(t).NewDatabase(t)
	first := testenv.NewProxy(t, testenv.AddressOf(t, url))
	second := testenv.NewProxy(t, testenv.AddressOf(t, url))

	expectDials := func(want ...string) {
		t.Helper()

		var dialed []string

		dial := func(ctx context.Context, network, address string) (net.Conn, error) {
			dialed = append(dialed, address)

			return new(net.Dialer).DialContext(ctx, network, address)
		}

		cfg := pg.Config{URL: withHosts(t, url, first.Address(), second.Address()), DialFunc: dial}
		if conn, err := pg.Connect(t.Context(), cfg, "test"); err == nil {
			conn.Release(t.Context())
		}

		if !slices.Equal(dialed, want) {
			t.Errorf("dialed %q, want %q", dialed, want)
		}
	}

	first.Cut()
	expectDials(first.Address(), second.Address())
	expectDials(second.Address())

	second.Cut()
	expectDials(second.Address(), first.Address())

	// The second host has failed, so the order of the URL applies again.
	first.Heal()
	second.Heal()
	expectDials(first.Address())
}

func TestSilentHostIsTriedLast(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	url := testenv.Postgres(t).NewDatabase(t)
	first := testenv.NewProxy(t, testenv.AddressOf(t, url))
	second := testenv.NewProxy(t, testenv.AddressOf(t, url))
	cfg := pg.Config{URL: withHosts(t, url, first.Address(), second.Address())}

	conn := open(t, cfg)

	// Only the existing connection is stalled, so the first host would accept another one.
	first.Hold()
	first.Heal()

	if err := conn.Ping(t.Context()); err == nil {
		t.Fatal("the stalled connection has responded")
	}

	if got := open(t, cfg).PgConn().Conn().RemoteAddr().String(); got != second.Address() {
		t.Errorf("connected to %s, want the second host, %s", got, second.Address())
	}
}

func TestLongConnectTimeoutStillReachesTheSecondHost(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	url := testenv.Postgres(t).NewDatabase(t)
	silent := testenv.NewProxy(t, testenv.AddressOf(t, url))
	silent.Hold()

	open(t, pg.Config{URL: withHosts(t, url, silent.Address(), testenv.AddressOf(t, url)) + "&connect_timeout=30"})
}
