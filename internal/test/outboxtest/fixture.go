package outboxtest

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/receipt"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

// Source is the source of the fixture's messages, with an arbitrary system identifier.
const Source = "7/shop"

// Options configure [New]. The zero value selects the standard table.
type Options struct {
	// CreateTable is SQL that creates public.outbox.
	CreateTable string

	// Columns is the column mapping, in the syntax of --columns.
	Columns string
}

// Fixture is a database with an outbox table, a publication and a slot. Any error fails the test.
type Fixture struct {
	Outbox config.Outbox
	URL    string
	Conn   *pgx.Conn

	tb testing.TB
}

// New creates a fixture that lasts until the end of the test.
func New(tb testing.TB, opts Options) *Fixture {
	tb.Helper()

	f := &Fixture{tb: tb, URL: testenv.Postgres(tb).NewDatabase(tb)}

	mapping, err := config.ParseMapping(opts.Columns)
	f.must(err)

	name := testenv.UniqueName("slot")
	f.Outbox = config.Outbox{
		Table:       decode.TableName{Schema: "public", Name: "outbox"},
		Columns:     mapping,
		Publication: name,
		Slot:        name,
		Stream:      "S",
		Source:      "shop",
	}

	set := migrations.Outbox("public", "outbox", f.Outbox.MappedColumns()...)
	if opts.CreateTable != "" {
		// This takes the place of the first migration.
		f.Exec(opts.CreateTable)
		set.Migrations = set.Migrations[1:]
	}

	f.Exec(set.Script())
	f.Exec("CREATE PUBLICATION " + name + " FOR TABLE outbox, outbox_replay WITH (publish = 'insert')")
	f.Exec("SELECT pg_create_logical_replication_slot('" + name + "', 'pgoutput')")
	f.Conn = f.Connect()
	f.must(receipt.NewLedger(f.Conn, f.Outbox).RecordBackfill(f.Context()))

	return f
}

func (f *Fixture) must(err error) {
	f.tb.Helper()

	if err != nil {
		f.tb.Fatal(err)
	}
}

// Context returns a context with the default deadline of tests.
func (f *Fixture) Context() context.Context {
	return testenv.Context(f.tb, testenv.Timeout)
}

// Connect opens another connection, with the same session settings as in production.
func (f *Fixture) Connect() *pgx.Conn {
	f.tb.Helper()

	conn, err := pg.Connect(f.Context(), pg.Config{URL: f.URL}, "test")
	f.must(err)
	f.tb.Cleanup(func() { _ = conn.Close(f.tb.Context()) })

	return conn
}

// Exec runs each statement in a transaction of its own.
func (f *Fixture) Exec(statements ...string) {
	f.tb.Helper()
	testenv.Exec(f.tb, f.URL, statements...)
}

// InsertSQL returns a statement that inserts n events.
func InsertSQL(n int) string {
	return fmt.Sprintf(`
		INSERT INTO public.outbox (aggregate_type, aggregate_id, event_type)
		SELECT 'order', i::text, 'placed'
		FROM generate_series(1, %d) i`, n)
}

// Insert inserts n events in one transaction.
func (f *Fixture) Insert(n int) {
	f.tb.Helper()
	f.Exec(InsertSQL(n))
}

// ExpectRows checks the result of a query that has one column.
func (f *Fixture) ExpectRows(query string, want ...string) {
	f.tb.Helper()

	if got := testenv.Query(f.tb, f.URL, query); !slices.Equal(got, want) {
		f.tb.Fatalf("%s: got %q, want %q", query, got, want)
	}
}
