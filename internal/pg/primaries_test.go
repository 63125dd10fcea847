package pg_test

import (
	"context"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func configFor(addresses ...string) pg.Config {
	return pg.Config{URL: "postgres://postgres@" + strings.Join(addresses, ",") + "/postgres?sslmode=disable"}
}

func TestOnlyDifferentServersAreRivalPrimaries(t *testing.T) {
	t.Parallel()

	first := testenv.AddressOf(t, testenv.Postgres(t).URL("postgres"))
	second := testenv.AddressOf(t, testenv.CopyPostgres(t, nil).URL("postgres"))
	alias := testenv.NewProxy(t, first).Address()

	if got := pg.RivalPrimaries(t.Context(), configFor(first, alias)); got != nil {
		t.Errorf("two addresses of one server are the rivals %q", got)
	}

	want := []string{first, second}
	if got := pg.RivalPrimaries(t.Context(), configFor(first, alias, second)); !slices.Equal(got, want) {
		t.Errorf("the rivals are %q, want %q", got, want)
	}
}

func TestSilentHostIsNoRivalPrimary(t *testing.T) {
	t.Parallel()

	const maxWait = 2 * time.Second

	server := testenv.AddressOf(t, testenv.Postgres(t).URL("postgres"))
	silent := testenv.NewProxy(t, server)
	silent.Hold(testenv.ToServer, testenv.ToClient)

	// The test examines the deadline of the attempt, because a busy machine can delay the return for seconds.
	cfg := configFor(silent.Address(), server)
	cfg.DialFunc = func(ctx context.Context, network, address string) (net.Conn, error) {
		if address == silent.Address() {
			if deadline, ok := ctx.Deadline(); !ok || time.Until(deadline) > maxWait {
				t.Errorf("the silent host may take until %s, want at most %s from now", deadline, maxWait)
			}
		}

		return new(net.Dialer).DialContext(ctx, network, address)
	}

	if got := pg.RivalPrimaries(t.Context(), cfg); got != nil {
		t.Errorf("the rivals are %q", got)
	}
}

func TestSingleHostIsNotAskedForRivals(t *testing.T) {
	t.Parallel()

	cfg := configFor("127.0.0.1:5432")
	cfg.DialFunc = func(context.Context, string, string) (net.Conn, error) {
		t.Error("a connection was opened")

		return nil, net.ErrClosed
	}

	if got := pg.RivalPrimaries(t.Context(), cfg); got != nil {
		t.Errorf("the rivals are %q", got)
	}
}
