package test

import (
	"database/sql"
	"os"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/lib/pq"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/migrations"
	"github.com/outbox-cdc/outbox-cdc/outbox"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

const traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"

var defaultTable = outbox.Table{Schema: "public", Name: "outbox"}

func must(tb testing.TB, err error) {
	tb.Helper()

	if err != nil {
		tb.Fatal(err)
	}
}

// newDatabase returns the URL of a new database that contains the given outbox table.
func newDatabase(tb testing.TB, table outbox.Table) string {
	tb.Helper()

	url := testenv.Postgres(tb).NewDatabase(tb)
	testenv.Exec(tb, url, "CREATE SCHEMA IF NOT EXISTS "+pgx.Identifier{table.Schema}.Sanitize())
	testenv.Exec(tb, url, migrations.OutboxWithState(table.Schema, table.Name, "outbox_cdc").Migrations[0].SQL)

	return url
}

// placed returns a valid event with the given aggregate version.
func placed(version int64) outbox.Event {
	return outbox.Event{
		AggregateType:    "order",
		AggregateID:      "42",
		AggregateVersion: version,
		Type:             "placed",
	}
}

// appendFunc appends events in a new transaction and commits it.
type appendFunc func(table outbox.Table, events ...outbox.Event) ([]string, error)

// drivers returns an appendFunc for each supported driver and query mode, by name.
func drivers(t *testing.T, url string) map[string]appendFunc {
	t.Helper()

	pgxConfig, err := pgx.ParseConfig(url)
	must(t, err)

	pqConnector, err := pq.NewConnector(url)
	must(t, err)

	all := map[string]appendFunc{
		"database/sql with pgx":    withSQL(t, stdlib.OpenDB(*pgxConfig)),
		"database/sql with lib/pq": withSQL(t, sql.OpenDB(pqConnector)),
	}
	for _, mode := range []string{"cache_statement", "cache_describe", "describe_exec", "exec", "simple_protocol"} {
		all["pgx with "+mode] = withPgx(t, url+"&default_query_exec_mode="+mode)
	}

	return all
}

func withPgx(t *testing.T, url string) appendFunc {
	conn := testenv.Connect(t, url)

	return func(table outbox.Table, events ...outbox.Event) (ids []string, err error) {
		err = pgx.BeginFunc(t.Context(), conn, func(tx pgx.Tx) error {
			ids, err = table.Append(t.Context(), tx, events...)
			return err
		})

		return ids, err
	}
}

func withSQL(t *testing.T, db *sql.DB) appendFunc {
	t.Cleanup(func() { db.Close() })

	return func(table outbox.Table, events ...outbox.Event) ([]string, error) {
		tx, err := db.BeginTx(t.Context(), nil)
		if err != nil {
			return nil, err
		}
		defer tx.Rollback() // This is a no-op after the commit.

		ids, err := table.AppendSQL(t.Context(), tx, events...)
		if err != nil {
			return nil, err
		}

		return ids, tx.Commit()
	}
}
