package pg_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"
	"testing"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func connect(t *testing.T, url string) *pgx.Conn {
	t.Helper()

	conn, err := pg.Connect(t.Context(), pg.Config{URL: url}, "test")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close(context.Background()) })

	return conn.Conn
}

// connectEveryWay returns the result of opening each kind of connection.
func connectEveryWay(t *testing.T, cfg pg.Config) map[string]error {
	ctx := testenv.Context(t, testenv.Timeout)

	sqlConn, sqlErr := pg.Connect(ctx, cfg, "test")
	if sqlErr == nil {
		sqlConn.Close(ctx)
	}

	replicationConn, replicationErr := replication.Connect(ctx, replication.Config(cfg), "test")
	if replicationErr == nil {
		replicationConn.Close()
	}

	pool, poolErr := pg.NewPool(ctx, cfg, func() string { return "test" })
	if poolErr == nil {
		poolErr = pool.Ping(ctx)
		pool.Close()
	}

	return map[string]error{"SQL": sqlErr, "replication": replicationErr, "pool": poolErr}
}

func TestEveryConnectionUsesTheDialFunc(t *testing.T) {
	errDial := errors.New("custom dialer")
	cfg := pg.Config{
		URL:      "host=127.0.0.1 port=1",
		DialFunc: func(context.Context, string, string) (net.Conn, error) { return nil, errDial },
	}

	for kind, err := range connectEveryWay(t, cfg) {
		if !errors.Is(err, errDial) {
			t.Errorf("%s: got %v, want %v", kind, err, errDial)
		}
	}
}

func TestSessionOverridesDatabaseSettings(t *testing.T) {
	settings := []string{
		"bytea_output = escape",
		"datestyle = 'German, DMY'",
		"intervalstyle = iso_8601",
		"extra_float_digits = -5",
		"timezone = 'Asia/Kathmandu'",
		"standard_conforming_strings = off",
		"search_path = tenant, public",
		"row_security = on",
		"statement_timeout = 50",
		"lock_timeout = 50",
		"idle_in_transaction_session_timeout = 50",
		"default_transaction_read_only = on",
	}
	if testenv.Postgres(t).Major() >= 17 {
		settings = append(settings, "transaction_timeout = 50")
	}

	url := testenv.Postgres(t).NewDatabase(t)
	database := pg.QuoteIdentifier(testenv.DatabaseName(t, url))

	for _, setting := range settings {
		testenv.Exec(t, testenv.Postgres(t).URL("postgres"), fmt.Sprintf("ALTER DATABASE %s SET %s", database, setting))
	}

	ctx := testenv.Context(t, testenv.Timeout)
	conn := connect(t, url)

	if _, err := conn.Exec(ctx, "BEGIN; CREATE TABLE public.t (id int); SELECT pg_sleep(0.2)"); err != nil {
		t.Fatalf("slow write transaction: %v", err)
	}

	for expression, want := range map[string]string{
		`'\x00ff'::bytea`:                              `\x00ff`,
		`'2026-02-01 00:00Z'::timestamptz`:             "2026-02-01 00:00:00+00",
		`'1 day 2 hours'::interval`:                    "1 day 02:00:00",
		`0.1::float8 + 0.2::float8`:                    "0.30000000000000004",
		`current_setting('search_path')`:               "pg_catalog",
		`current_setting('` + pg.UserSearchPath + `')`: "tenant, public",
		pg.QuoteLiteral(`it's a \`):                    `it's a \`,
	} {
		var got string

		err := conn.QueryRow(ctx, fmt.Sprintf("SELECT (%s)::text", expression)).Scan(&got)
		if err != nil || got != want {
			t.Errorf("%s = %q, %v; want %q", expression, got, err, want)
		}
	}
}

func TestRowLevelSecurityIsAnError(t *testing.T) {
	url := testenv.Postgres(t).NewDatabase(t)
	role := testenv.UniqueName("reader")

	testenv.Exec(t, url,
		"CREATE TABLE t (id int)",
		"INSERT INTO t VALUES (1)",
		"ALTER TABLE t ENABLE ROW LEVEL SECURITY",
		"CREATE ROLE "+role+" LOGIN PASSWORD 'secret'",
		"GRANT SELECT ON t TO "+role,
	)

	conn := connect(t, testenv.WithUser(t, url, role, "secret"))

	_, err := conn.Exec(testenv.Context(t, testenv.Timeout), "SELECT * FROM public.t")
	if pg.SQLState(err) != pgerrcode.InsufficientPrivilege {
		t.Errorf("got %v, want insufficient_privilege", err)
	}
}

// While streaming, the SQLSTATEs of these failures would mean that the slot is lost or missing.
func TestRejectedConnectionIsNotALostSlot(t *testing.T) {
	server := testenv.Postgres(t)

	for url, wantHint := range map[string]string{
		server.URL("template0"):                             "ALLOW_CONNECTIONS",
		server.URL("postgres") + "&options=-c%20nosuch%3D1": "--database-url",
	} {
		for kind, err := range connectEveryWay(t, pg.Config{URL: url}) {
			if fault.ExitCode(err) != fault.ExitOperator || fault.NeedsNewSlot(err) {
				t.Errorf("%s: got %v, want an operator error that does not trigger recovery", kind, err)
			}

			// A forwarder uses its pool only after a direct connection has succeeded.
			if _, hint := fault.Describe(err, ""); kind != "pool" && !strings.Contains(hint, wantHint) {
				t.Errorf("%s: hint %q does not mention %s", kind, hint, wantHint)
			}
		}
	}
}
