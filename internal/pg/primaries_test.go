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

	// The limit is two seconds. The rest allows for a busy machine.
	const maxDuration = 4 * time.Second

	server := testenv.AddressOf(t, testenv.Postgres(t).URL("postgres"))
	silent := testenv.NewProxy(t, server)
	silent.Hold(testenv.ToServer, testenv.ToClient)

	startedAt := time.Now()
	got := pg.RivalPrimaries(t.Context(), configFor(silent.Address(), server))

	if duration := time.Since(startedAt); got != nil || duration > maxDuration {
		t.Errorf("found the rivals %q after %s", got, duration)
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
