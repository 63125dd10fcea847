package pg_test

import (
	"fmt"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestConnectErrorGivesOneCausePerHost(t *testing.T) {
	server := testenv.Postgres(t)
	address := testenv.AddressOf(t, server.URL("postgres"))

	port, err := devstack.FreePort(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	closed := fmt.Sprintf("localhost:%d", port)

	const noRole = `: role "absent" does not exist (SQLSTATE 28000)`

	tests := map[string]string{
		"postgres://absent@" + address + "/postgres":                   address + noRole,
		"postgres://postgres@" + address + "/postgres?sslmode=require": address + ": the server does not offer TLS",
		"postgres://absent@" + closed + "," + address + "/postgres":    closed + ": connection refused; " + address + noRole,
	}

	for url, want := range tests {
		_, err := pg.Connect(t.Context(), pg.Config{URL: url}, "test")
		if err = pg.Explain(err); err == nil || err.Error() != "connect to PostgreSQL: "+want {
			t.Errorf("%s: got %v, want %s", url, err, want)
		}
	}
}
