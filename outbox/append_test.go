package outbox_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"math"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/uuid"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"github.com/lib/pq"
	"go.opentelemetry.io/otel/trace"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/migrations"
	"github.com/outbox-cdc/outbox-cdc/outbox"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

const traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"

var table = outbox.Table{Schema: "public", Name: "outbox"}

// newOutbox returns the URL of a database with this outbox table.
func newOutbox(tb testing.TB, table outbox.Table) string {
	tb.Helper()
	url := testenv.Postgres(tb).NewDatabase(tb)
	testenv.Exec(tb, url, "CREATE SCHEMA IF NOT EXISTS "+pgx.Identifier{table.Schema}.Sanitize(),
		migrations.Outbox(table.Schema, table.Name).Migrations[0].SQL)
	return url
}

// appendFunc appends events in a transaction of its own.
type appendFunc func(table outbox.Table, events ...outbox.Event) ([]uuid.UUID, error)

// drivers returns every way to call the package.
func drivers(t *testing.T, url string) map[string]appendFunc {
	t.Helper()
	config, err := pgx.ParseConfig(url)
	if err != nil {
		t.Fatal(err)
	}
	connector, err := pq.NewConnector(url)
	if err != nil {
		t.Fatal(err)
	}
	all := map[string]appendFunc{
		"database/sql with pgx": withSQL(t, stdlib.OpenDB(*config)), "database/sql with lib/pq": withSQL(t, sql.OpenDB(connector)),
	}
	for _, mode := range []pgx.QueryExecMode{
		pgx.QueryExecModeCacheStatement, pgx.QueryExecModeCacheDescribe, pgx.QueryExecModeDescribeExec,
		pgx.QueryExecModeExec, pgx.QueryExecModeSimpleProtocol,
	} {
		conn := testenv.Connect(t, url+"&default_query_exec_mode="+strings.ReplaceAll(mode.String(), " ", "_"))
		all["pgx, "+mode.String()] = func(table outbox.Table, events ...outbox.Event) (ids []uuid.UUID, err error) {
			err = pgx.BeginFunc(t.Context(), conn, func(tx pgx.Tx) error {
				ids, err = table.Append(t.Context(), tx, events...)
				return err
			})
			return ids, err
		}
	}
	return all
}

func withSQL(t *testing.T, db *sql.DB) appendFunc {
	t.Helper()
	t.Cleanup(func() { db.Close() })
	return func(table outbox.Table, events ...outbox.Event) ([]uuid.UUID, error) {
		tx, err := db.BeginTx(t.Context(), nil)
		if err != nil {
			return nil, err
		}
		defer tx.Rollback() //nolint:errcheck // does nothing after the commit
		ids, err := table.AppendSQL(t.Context(), tx, events...)
		if err != nil {
			return nil, err
		}
		return ids, tx.Commit()
	}
}

func TestEachDriverStoresEventsInOrder(t *testing.T) {
	t.Parallel()
	odd := outbox.Table{Schema: `Shop "EU"`, Name: `Order."Box" ä`}
	url := newOutbox(t, odd)
	events := []outbox.Event{
		{AggregateType: "order", AggregateID: "1", Type: "placed"},
		{
			ID: uuid.New(), AggregateType: `or"der\`, AggregateID: "4'2\n\x7f\u2028<&>", AggregateVersion: math.MaxInt64,
			Type: "$1 ?", Version: math.MaxInt32,
			Topic: "a.b-ä.%20", Payload: []byte(` {"n": 12345678901234567890.1234567890, "a": "\\u0000'"} `),
			Headers:     map[string]string{"b": "a\"\\\r\n'<"},
			Traceparent: traceparent, OccurredAt: time.Date(2026, 2, 1, 4, 4, 5, 123456000, time.FixedZone("", 3600)),
		},
		{AggregateType: "order", AggregateID: "1", Type: "null", Payload: json.RawMessage("null")},
		{AggregateType: "order", AggregateID: "1", Type: "text", Payload: "null"},
		{AggregateType: "order", AggregateID: "1", Type: "struct", Payload: struct{ N int64 }{1<<53 + 1}},
	}
	want := []string{
		"order|1|-|placed|1|-|-|-|-|t",
		"or\"der\\|4'2\n\x7f\u2028<&>|9223372036854775807|$1 ?|2147483647|a.b-ä.%20|" +
			`{"a": "\\u0000'", "n": 12345678901234567890.1234567890}|{"b": "a\"\\\r\n'<"}|` + traceparent + "|2026-02-01 03:04:05.123456+00",
		"order|1|-|null|1|-|-|-|-|t",
		`order|1|-|text|1|-|"null"|-|-|t`,
		`order|1|-|struct|1|-|{"N": 9007199254740993}|-|-|t`,
	}
	const quoted = `"Shop ""EU"""."Order.""Box"" ä"`
	for name, add := range drivers(t, url) {
		testenv.Exec(t, url, "TRUNCATE "+quoted)
		ids, err := add(odd, events...)
		if err != nil {
			t.Errorf("%s: %v", name, err)
			continue
		}
		got := testenv.Query(t, url+"&timezone=UTC", `SELECT concat_ws('|', event_id, aggregate_type, aggregate_id,
		coalesce(aggregate_version::text, '-'), event_type,
			event_version, coalesce(topic, '-'), coalesce(payload::text, '-'), coalesce(headers::text, '-'), coalesce(traceparent, '-'),
			CASE WHEN age(now(), occurred_at) < '1 min' THEN 't' ELSE occurred_at::text END) FROM `+quoted+` ORDER BY id`)
		for i, row := range want {
			if len(got) != len(want) || got[i] != ids[i].String()+"|"+row {
				t.Fatalf("%s: row %d\ngot  %s\nwant %s|%s", name, i, got, ids[i], row)
			}
		}
		if ids[1] != events[1].ID || ids[0].Version() != 7 {
			t.Errorf("%s: ids %s", name, ids)
		}
		if statements := testenv.Query(t, url, "SELECT count(DISTINCT cmin::text) FROM "+quoted)[0]; statements != "1" {
			t.Errorf("%s: %s statements", name, statements)
		}
	}
}

// placed returns an event with a version.
func placed(version int64) outbox.Event {
	return outbox.Event{AggregateType: "order", AggregateID: "42", AggregateVersion: version, Type: "placed"}
}

func TestErrorsNameTheRefusedEvent(t *testing.T) {
	t.Parallel()
	url := newOutbox(t, table)
	tx, err := testenv.Connect(t, url).Begin(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for says, spoil := range map[string]func(*outbox.Event){
		"is empty":                    func(ev *outbox.Event) { ev.Type = "" },
		"not UTF-8":                   func(ev *outbox.Event) { ev.AggregateID = "\xff" },
		"empty token":                 func(ev *outbox.Event) { ev.Topic = "a..b" },
		"belongs to the NATS server":  func(ev *outbox.Event) { ev.Topic = "$JS.API.STREAM.DELETE.OUTBOX" },
		"longer than 1024 bytes":      func(ev *outbox.Event) { ev.Topic = strings.Repeat("a", 1025) },
		`header "a b" is not a valid`: func(ev *outbox.Event) { ev.Headers = map[string]string{"a b": ""} },
		`header "a/b" is not a valid`: func(ev *outbox.Event) { ev.Headers = map[string]string{"a/b": ""} },
		"the forwarder sets it":       func(ev *outbox.Event) { ev.Headers = map[string]string{"nats-msg-id": ""} },
		"invalid character":           func(ev *outbox.Event) { ev.Payload = json.RawMessage("{]") },
		"unsupported type":            func(ev *outbox.Event) { ev.Payload = make(chan int) },
	} {
		event := placed(2)
		spoil(&event)
		_, err := outbox.Append(t.Context(), tx, placed(1), event, placed(3))
		if err == nil || !strings.HasPrefix(err.Error(), "append event 1 (") || !strings.Contains(err.Error(), says) {
			t.Errorf("got %v, want %q", err, says)
		}
	}
	if _, err := outbox.Append(t.Context(), tx, placed(1)); err != nil {
		t.Errorf("the transaction was harmed: %v", err)
	}
}

func TestErrorsOfPostgresNameTheEvent(t *testing.T) {
	t.Parallel()
	url := newOutbox(t, table)
	first := placed(7)
	first.ID = uuid.New()
	sameID, zero := placed(8), placed(9)
	sameID.ID, zero.Payload = first.ID, "\x00"
	for name, add := range drivers(t, url) {
		testenv.Exec(t, url, "TRUNCATE outbox")
		if _, err := add(table, first); err != nil {
			t.Fatal(err)
		}
		for says, event := range map[string]outbox.Event{
			"outbox_event_id_key": sameID, "_aggregate_version_event__key": placed(7), "unsupported Unicode": zero,
		} {
			events := []outbox.Event{placed(1), placed(2), event, placed(3)}
			if event.Payload != nil && strings.HasSuffix(name, "lib/pq") {
				events = events[2:3] // lib/pq leaves out the part of the error that names one of many
			}
			_, err := add(table, events...)
			if err == nil || !strings.Contains(err.Error(), says) || !strings.HasPrefix(err.Error(), "append event ") ||
				(len(events) > 1) != strings.Contains(err.Error(), "event 2") {
				t.Errorf("%s: got %v, want %q", name, err, says)
			}
		}
	}
}

func TestRoleNeedsNoRightButInsert(t *testing.T) {
	t.Parallel()
	url := newOutbox(t, table)
	role := testenv.UniqueName("producer")
	testenv.Exec(t, url, "CREATE ROLE "+role+" LOGIN", "GRANT INSERT ON outbox TO "+role)
	t.Cleanup(func() { // the context of the test has ended by then
		if _, err := testenv.TryQuery(context.Background(), url, "DROP OWNED BY "+role); err != nil {
			t.Error(err)
		}
	})
	for name, add := range drivers(t, testenv.WithUser(t, url, role, "")) {
		if _, err := add(table, outbox.Event{AggregateType: "order", AggregateID: "1", Type: "placed"}); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestEventContinuesTheTraceOfTheContext(t *testing.T) {
	t.Parallel()
	url := newOutbox(t, table)
	span := trace.NewSpanContext(trace.SpanContextConfig{TraceID: trace.TraceID{1}, SpanID: trace.SpanID{2}, TraceFlags: trace.FlagsSampled})
	own := placed(2)
	own.Traceparent = traceparent
	err := pgx.BeginFunc(t.Context(), testenv.Connect(t, url), func(tx pgx.Tx) error {
		_, err := outbox.Append(trace.ContextWithSpanContext(t.Context(), span), tx, placed(1), own)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	want := []string{"00-01000000000000000000000000000000-0200000000000000-01", traceparent}
	if got := testenv.Query(t, url, "SELECT traceparent FROM outbox ORDER BY id"); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
