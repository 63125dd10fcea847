package pg_test

import (
	"context"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestEachKindOfConnectionReloadsItsPassword(t *testing.T) {
	var password string

	cfg := pg.Config{
		URL:      testenv.Postgres(t).URL("postgres"),
		Password: func(context.Context) (string, error) { return password, nil },
	}
	expect := func(got string) {
		t.Helper()

		if got != password {
			t.Errorf("got password %q, want %q", got, password)
		}
	}

	pool, err := pg.NewPool(t.Context(), cfg, func() string { return "test" })
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()

	password = "direct"
	conn, err := pg.Connect(t.Context(), cfg, "test")
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(t.Context())
	expect(conn.Config().Password)

	password = "pooled"
	pooled, err := pool.Acquire(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer pooled.Release()
	expect(pooled.Conn().Config().Password)

	password = "another"
	another, err := conn.Another(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer another.Release(t.Context())
	expect(another.Config().Password)
}
