package migrations_test

import (
	"os"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/migrations"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func TestOutboxAppendStoresAnEventForItsCaller(t *testing.T) {
	t.Parallel()
	step := migrations.Outbox(`Shop "EU"`, `Order."Box"`).Migrations[0]
	url := testenv.Postgres(t).NewDatabase(t)
	role := testenv.UniqueName("producer")
	testenv.Exec(t, url, `CREATE SCHEMA "Shop ""EU"""`, step.SQL, "CREATE ROLE "+role+" LOGIN",
		`GRANT USAGE ON SCHEMA "Shop ""EU""" TO `+role)
	defer testenv.Exec(t, url, "DROP OWNED BY "+role, "DROP ROLE "+role)
	producer := testenv.WithUser(t, url, role, "")
	const function, table = `"Shop ""EU"""."Order.""Box""_append"`, `"Shop ""EU"""."Order.""Box"""`
	const all = `('order', '42', 'paid', '{"n": 1.50}', 7, 2, '{"tenant": "a"}', 'a.b', '00-1-2-01', '0f0e0d0c-0b0a-4908-8706-050403020100', '2026-02-01 00:00:00+00')`
	if _, err := testenv.TryQuery(t.Context(), producer, "SELECT "+function+all); err == nil || !strings.Contains(err.Error(), "42501") {
		t.Errorf("a role without INSERT: %v", err)
	}

	testenv.Exec(t, url, "GRANT INSERT ON "+table+" TO "+role)
	ids := testenv.Query(t, producer, "SELECT "+function+all+" UNION ALL SELECT "+function+"('order', '42', 'shipped', headers => NULL)")
	want := []string{
		ids[0] + `|order|42|7|paid|2|a.b|{"n": 1.50}|{"tenant": "a"}|00-1-2-01|2026-02-01 00:00:00+00`,
		ids[1] + "|order|42|shipped|1|now",
	}
	got := testenv.Query(t, url+"&timezone=UTC",
		`SELECT concat_ws('|', event_id, aggregate_type, aggregate_id, aggregate_version, event_type, event_version, topic, payload, headers,
		traceparent, CASE WHEN now() - occurred_at < '1 min' THEN 'now' ELSE occurred_at::text END) FROM `+table+" ORDER BY id")
	if strings.Join(got, "\n") != strings.Join(want, "\n") || !strings.HasPrefix(ids[0], "0f0e0d0c") {
		t.Errorf("got %q, want %q", got, want)
	}
}
