package replication_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/replication"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

// connect opens both kinds of connection.
func connect(ctx context.Context, url string) error {
	sql, err := replication.OpenSQL(ctx, url, "test")
	if err != nil {
		return err
	}
	defer func() { _ = sql.Close(ctx) }()
	conn, err := replication.Connect(ctx, url, "test")
	if err != nil {
		return err
	}
	conn.Close()
	return nil
}

func hintOf(err error) string {
	var hinted interface {
		error
		Hint() string
	}
	if errors.As(err, &hinted) {
		return hinted.Hint()
	}
	return ""
}

func TestOptionsOfOtherProgramsInTheURLDoNotCount(t *testing.T) {
	url := testenv.Postgres(t).NewDatabase(t)
	for _, options := range []string{
		"schema=public&connection_limit=5", "pool_max_conns=10&default_query_exec_mode=exec", "keepalives=1&serverVersion=16",
		"gssencmode=disable&sslcompression=0", "replication=database",
	} {
		if err := connect(testenv.Context(t, testenv.Deadline), url+"&"+options); err != nil {
			t.Errorf("%s: %v", options, err)
		}
	}
}

func TestOptionsForSafetyAreNeverLeftOut(t *testing.T) {
	url := testenv.Postgres(t).NewDatabase(t)
	for _, option := range []string{
		"gssencmode=require", "ssl_min_protocol_version=TLSv1.3", "sslcrl=/crl", "requirepeer=postgres", "options=-c%20nosuch=1",
	} {
		name, _, _ := strings.Cut(option, "=")
		err := connect(testenv.Context(t, testenv.Deadline), url+"&"+option)
		if err == nil || hintOf(err) == "" || name != "options" && !strings.Contains(err.Error(), name) {
			t.Errorf("%s: %v, hint %q", option, err, hintOf(err))
		}
	}
}

func TestSettingsOfTheDatabaseChangeNothing(t *testing.T) {
	url := testenv.Postgres(t).NewDatabase(t)
	name := pgx.Identifier{testenv.DatabaseName(t, url)}.Sanitize()
	settings := []string{
		"bytea_output = escape", "datestyle = 'German, DMY'", "intervalstyle = iso_8601", "extra_float_digits = -5",
		"timezone = 'Asia/Kathmandu'",
		"standard_conforming_strings = off", "search_path = tenant, public", "row_security = on",
		"statement_timeout = 50", "lock_timeout = 50", "idle_in_transaction_session_timeout = 50",
	}
	if testenv.Postgres(t).Major() >= 17 {
		settings = append(settings, "transaction_timeout = 50")
	}
	for _, setting := range append(settings, "default_transaction_read_only = on") {
		testenv.Exec(t, url, "ALTER DATABASE "+name+" SET "+setting)
	}
	ctx := testenv.Context(t, testenv.Deadline)
	conn, err := replication.OpenSQL(ctx, url, "test")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close(ctx) }()
	const values = `SELECT concat_ws(' ', '\x00ff'::bytea, '2026-02-01 00:00Z'::timestamptz, '1 day 2 hours'::interval,
		0.1::float8 + 0.2::float8), pg_sleep(0.2)`
	var got string
	err = pgx.BeginFunc(ctx, conn, func(tx pgx.Tx) error {
		if _, err := tx.Exec(ctx, "CREATE TABLE public.t (id int)"); err != nil {
			return err
		}
		return tx.QueryRow(ctx, values).Scan(&got, nil)
	})
	if want := `\x00ff 2026-02-01 00:00:00+00 1 day 02:00:00 0.30000000000000004`; err != nil || got != want {
		t.Errorf("got %q, %v; want %q", got, err, want)
	}
	var path string
	err = conn.QueryRow(ctx, "SELECT current_setting($1)", replication.UserSearchPath).Scan(&path)
	if err != nil || path != "tenant, public" {
		t.Errorf("search_path of the user: %q, %v", path, err)
	}
}

func TestRowLevelSecurityIsAnError(t *testing.T) {
	url := testenv.Postgres(t).NewDatabase(t)
	role := testenv.UniqueName("reader")
	testenv.Exec(t, url, "CREATE TABLE t (id int)", "INSERT INTO t VALUES (1)", "ALTER TABLE t ENABLE ROW LEVEL SECURITY",
		"CREATE ROLE "+role+" LOGIN PASSWORD 'secret'", "GRANT SELECT ON t TO "+role)
	ctx := testenv.Context(t, testenv.Deadline)
	conn, err := replication.OpenSQL(ctx, testenv.WithUser(t, url, role, "secret"), "test")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close(ctx) }()
	if _, err := conn.Exec(ctx, "SELECT * FROM public.t"); replication.SQLState(err) != "42501" {
		t.Errorf("a read behind a policy: %v", err)
	}
}

func TestAFailedConnectionNamesEachHostOnceAndNoPassword(t *testing.T) {
	err := connect(testenv.Context(t, testenv.Deadline), "postgres://user:s3cret@127.0.0.1:1,127.0.0.1:2/x")
	text := fmt.Sprint(err)
	once := strings.Count(text, "127.0.0.1:1 ") == 1 && strings.Count(text, "127.0.0.1:2 ") == 1
	if !once || strings.Contains(text, "s3cret") || hintOf(err) != "" {
		t.Errorf("%q, hint %q", text, hintOf(err))
	}
	if err := connect(t.Context(), "postgres://user:s3cret@host:port/x"); strings.Contains(fmt.Sprint(err), "s3cret") || hintOf(err) == "" {
		t.Errorf("%v", err)
	}
}

func TestClosedDatabaseIsNotALostSlot(t *testing.T) {
	err := connect(testenv.Context(t, testenv.Deadline), testenv.Postgres(t).URL("template0"))
	if !strings.Contains(hintOf(err), "ALLOW_CONNECTIONS") {
		t.Errorf("%v, hint %q", err, hintOf(err))
	}
}
