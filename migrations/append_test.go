package migrations_test

import (
	"os"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/google/uuid"
	"github.com/jackc/pgerrcode"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

const appendAllArgumentsSQL = `
	SELECT "Shop ""EU"""."Order.""Box""_append"(
		'order', '42', 'paid', '{"n": 1.50}', 7, 2, '{"tenant": "a"}', 'a.b', '00-1-2-01',
		'0f0e0d0c-0b0a-4908-8706-050403020100', '2026-02-01 00:00:00+00')`

const appendDefaultsSQL = `
	SELECT "Shop ""EU"""."Order.""Box""_append"('order', '42', 'shipped', headers => NULL)`

const selectEventsSQL = `
	SELECT concat_ws('|',
		event_id, aggregate_type, aggregate_id, aggregate_version, event_type, event_version,
		topic, payload, headers, traceparent,
		CASE WHEN now() - occurred_at < '1 min' THEN 'now' ELSE occurred_at::text END)
	FROM "Shop ""EU"""."Order.""Box"""
	ORDER BY id`

func TestAppendInsertsWithTheCallersPrivileges(t *testing.T) {
	t.Parallel()

	url := testenv.Postgres(t).NewDatabase(t)
	role := testenv.UniqueName("producer")
	producerURL := testenv.WithUser(t, url, role, "")

	testenv.Exec(t, url,
		`CREATE SCHEMA "Shop ""EU"""`,
		migrations.Outbox(`Shop "EU"`, `Order."Box"`).Script(),
		"CREATE ROLE "+role+" LOGIN",
		`GRANT USAGE ON SCHEMA "Shop ""EU""" TO `+role,
	)
	defer testenv.Exec(t, url, "DROP OWNED BY "+role, "DROP ROLE "+role)

	_, err := testenv.TryQuery(t.Context(), producerURL, appendAllArgumentsSQL)
	if pg.SQLState(err) != pgerrcode.InsufficientPrivilege {
		t.Errorf("without INSERT: got %v, want insufficient_privilege", err)
	}

	testenv.Exec(t, url, `GRANT INSERT ON "Shop ""EU"""."Order.""Box""" TO `+role)
	explicitID := testenv.Query(t, producerURL, appendAllArgumentsSQL)[0]
	generatedID := testenv.Query(t, producerURL, appendDefaultsSQL)[0]

	if want := "0f0e0d0c-0b0a-4908-8706-050403020100"; explicitID != want {
		t.Errorf("got event ID %s, want %s", explicitID, want)
	}

	got := testenv.Query(t, url+"&timezone=UTC", selectEventsSQL)
	want := []string{
		explicitID + `|order|42|7|paid|2|a.b|{"n": 1.50}|{"tenant": "a"}|00-1-2-01|2026-02-01 00:00:00+00`,
		generatedID + "|order|42|shipped|1|now",
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestDefaultEventIDIsAVersion7UUID(t *testing.T) {
	t.Parallel()

	url := testenv.Postgres(t).NewDatabase(t)
	testenv.Exec(t, url, migrations.Outbox("public", "outbox").Script())

	serverTime := func() int64 {
		millis, err := strconv.ParseInt(testenv.Query(t, url, "SELECT (extract(epoch FROM now()) * 1000)::bigint")[0], 10, 64)
		if err != nil {
			t.Fatal(err)
		}

		return millis
	}

	before := serverTime()
	testenv.Exec(t, url,
		"SELECT outbox_append('order', '42', 'placed') FROM generate_series(1, 100)",
		"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) SELECT 'order', '42', 'placed', '{}' FROM generate_series(1, 100)")
	after := serverTime()

	for _, text := range testenv.Query(t, url, "SELECT event_id FROM outbox") {
		id := uuid.MustParse(text)
		millis := time.Unix(id.Time().UnixTime()).UnixMilli()

		if id.Version() != 7 || id.Variant() != uuid.RFC4122 || millis < before || millis > after {
			t.Fatalf("%s has %v, variant %v and time %d, want a time from %d to %d", id, id.Version(), id.Variant(), millis, before, after)
		}
	}
}
