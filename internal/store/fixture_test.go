package store

import (
	"os"
	"testing"
	"time"

	"github.com/jackc/pglogrepl"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/config"
	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

func TestMain(m *testing.M) {
	stallTimeout = time.Second
	slotPatience = 0
	os.Exit(testenv.Main(m))
}

// place is a database with an outbox, its publication and its slot.
type place struct {
	tb   testing.TB
	url  string
	conn *pgx.Conn
	Delivery
}

// newPlace makes one. SQL makes the outbox table; without it the table is ours.
func newPlace(tb testing.TB, columns string, sql ...string) *place {
	tb.Helper()
	mapping, err := config.ParseMapping(columns)
	if err != nil {
		tb.Fatal(err)
	}
	slot := testenv.UniqueName("slot")
	p := &place{tb: tb, url: testenv.Postgres(tb).NewDatabase(tb), Delivery: Delivery{
		Outbox: Outbox{Table: decode.TableName{Schema: "public", Name: "outbox"}, Columns: mapping},
		Slot:   slot, Publication: slot, Stream: "S", SourceName: "shop",
	}}
	set := migrations.Outbox("public", "outbox", p.MappedColumns()...)
	if len(sql) > 0 {
		set.Migrations = set.Migrations[1:] // The test creates its own outbox table.
	}
	sql = append(sql, set.Script())
	testenv.Exec(tb, p.url, append(sql, "CREATE PUBLICATION "+slot+" FOR TABLE outbox, outbox_replay WITH (publish = 'insert')",
		"SELECT pg_create_logical_replication_slot('"+slot+"', 'pgoutput')")...)
	p.conn = p.connect()
	return p
}

func (p *place) connect() *pgx.Conn {
	p.tb.Helper()
	conn, err := pg.Connect(testenv.Context(p.tb, testenv.Deadline), pg.Config{URL: p.url}, "test")
	if err != nil {
		p.tb.Fatal(err)
	}
	p.tb.Cleanup(func() { _ = conn.Close(p.tb.Context()) })
	return conn
}

// holdSlot reads the slot without ever confirming anything. It returns the pid of the walsender.
func (p *place) holdSlot() uint32 {
	p.tb.Helper()
	ctx := testenv.Context(p.tb, testenv.Deadline)
	conn, err := pgconn.Connect(ctx, p.url+"&replication=database")
	if err != nil {
		p.tb.Fatal(err)
	}
	p.tb.Cleanup(func() { _ = conn.Close(p.tb.Context()) })
	err = pglogrepl.StartReplication(ctx, conn, p.Slot, 0, pglogrepl.StartReplicationOptions{
		Mode: pglogrepl.LogicalReplication, PluginArgs: []string{"proto_version '1'", "publication_names '" + p.Publication + "'"},
	})
	if err != nil {
		p.tb.Fatal(err)
	}
	return conn.PID()
}

// want compares the rows of a query, each of one value, with what is expected.
func (p *place) want(sql string, want ...string) {
	p.tb.Helper()
	got := testenv.Query(p.tb, p.url, sql)
	if len(got) != len(want) {
		p.tb.Fatalf("%s: got %q, want %q", sql, got, want)
	}
	for i := range want {
		if got[i] != want[i] {
			p.tb.Errorf("%s: row %d is %q, want %q", sql, i, got[i], want[i])
		}
	}
}

// events returns what the slot has still to deliver, and stays as it is.
func (p *place) events() (events []*decode.Event) {
	p.tb.Helper()
	decoder := decode.New(decode.Config{Table: p.Table, Replay: p.Table.Replay(), Mapping: p.Columns,
		AcceptRelation: func(decode.Relation) (bool, error) { return true, nil }}) // partitions
	rows, err := p.conn.Query(testenv.Context(p.tb, testenv.Deadline),
		"SELECT data FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, NULL, 'proto_version', '1', 'publication_names', $2)",
		p.Slot, p.Publication)
	if err != nil {
		p.tb.Fatal(err)
	}
	var data []byte
	_, err = pgx.ForEachRow(rows, []any{&data}, func() error {
		change, err := decoder.Decode(data)
		if change.Kind == decode.ChangeEvent {
			events = append(events, change.Event)
		}
		return err
	})
	if err != nil {
		p.tb.Fatal(err)
	}
	return events
}
