package pg_test

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestOnlyFilesAndHooksReloadCredentials(t *testing.T) {
	passfile := filepath.Join(t.TempDir(), "pgpass")
	if err := os.WriteFile(passfile, []byte("*:*:*:filed:secret\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PGPASSFILE", passfile)

	file := func() string { return "" }
	hook := func(context.Context) (string, error) { return "", nil }

	tests := []struct {
		cfg        pg.Config
		pgPassword string
		want       bool
	}{
		{cfg: pg.Config{URL: "postgres://filed@h:5432/db"}, want: true},
		{cfg: pg.Config{URL: "postgres://filed@h/db"}, pgPassword: "x"},
		{cfg: pg.Config{URL: "postgres://filed:x@h/db"}},
		{cfg: pg.Config{URL: "postgres://filed@h/db?password=x"}},
		{cfg: pg.Config{URL: "user=filed password = x"}},
		{cfg: pg.Config{URL: "postgres://other@h/db"}},
		{cfg: pg.Config{URL: "postgres://other:x@h/db", ReloadURL: file}, want: true},
		{cfg: pg.Config{URL: "postgres://other@h/db", ReloadURL: file}, pgPassword: "x"},
		{cfg: pg.Config{URL: "postgres://other@h/db", Password: hook}, pgPassword: "x", want: true},
	}

	for _, test := range tests {
		t.Setenv("PGPASSWORD", test.pgPassword)

		if got := test.cfg.ReloadsCredentials(); got != test.want {
			t.Errorf("%s with PGPASSWORD=%s: got %t, want %t", test.cfg.URL, test.pgPassword, got, test.want)
		}
	}
}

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

	pool, err := pg.NewPool(t.Context(), cfg, "test")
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

	password = "copied"
	copied, err := pg.CopyConfig(t.Context(), conn)
	if err != nil {
		t.Fatal(err)
	}
	expect(copied.Password)
}
