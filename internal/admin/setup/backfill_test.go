package setup_test

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/reconcile"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/test/setuptest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// newOutboxWithRows returns an outbox that has not been set up, with aggregates 1 to 3. The first
// has a topic.
func newOutboxWithRows(t *testing.T) setuptest.Outbox {
	t.Helper()

	o := setuptest.Empty(t, testenv.Postgres(t))
	o.NoSlot = true
	o.Exec(catalog.Migrations(o.Outbox).Script(), `
		SELECT outbox_append('order', i::text, 'placed', topic => CASE i WHEN 1 THEN 'outbox.a.b' END)
		FROM generate_series(1, 3) i`)

	return o
}

// expectChosen applies a backfill for a new source, and checks how many of the three rows it chooses.
func expectChosen(t *testing.T, o setuptest.Outbox, backfill setup.Backfill, chosen int64) {
	t.Helper()

	o.Exec("DELETE FROM outbox_cdc.outbox_definition") // The table can have only one outbox.

	o.Slot = testenv.UniqueName("source")
	o.Source = o.Slot
	o.Stream = o.Slot
	o.Backfill = backfill

	var got reconcile.BackfillResult
	err := o.Plan().Apply(o.Context(), func(action setup.Action) {
		if action.Rows != nil {
			got = *action.Rows
		}
	})

	if want := (reconcile.BackfillResult{Chosen: chosen, Skipped: 3 - chosen}); err != nil || got != want {
		t.Errorf("%s: got %+v and error %v, want %+v", backfill, got, err, want)
	}
}

func TestBackfillResolvesNamesLikePsql(t *testing.T) {
	testenv.Slow(t)

	o := newOutboxWithRows(t)
	o.Exec(
		"REVOKE CREATE ON SCHEMA public FROM PUBLIC", // PostgreSQL 14 grants it.
		"CREATE TABLE sent AS SELECT 1 AS id",
		"CREATE FUNCTION is_last(bigint) RETURNS boolean RETURN $1 = 3",
	)

	for backfill, chosen := range map[setup.Backfill]int64{
		setup.BackfillAll:                                         3,
		setup.BackfillNone:                                        0,
		"topic <> '' -- NULL is not chosen":                       1,
		"is_last(id) OR topic = '{outbox}'":                       1,
		"NOT EXISTS (SELECT FROM sent WHERE sent.id = outbox.id)": 2,
	} {
		expectChosen(t, o, backfill, chosen)
	}
}

func TestBackfillIgnoresSchemasOfOtherRoles(t *testing.T) {
	o := newOutboxWithRows(t)
	o.Exec("REVOKE CREATE ON SCHEMA public FROM PUBLIC", setuptest.HijackSQL, "CREATE ROLE {name}")
	defer o.Exec("DROP OWNED BY {name} CASCADE", "DROP ROLE {name}")

	for expose, undo := range map[string]string{
		"GRANT CREATE ON SCHEMA public TO PUBLIC":      "REVOKE CREATE ON SCHEMA public FROM PUBLIC",
		"GRANT CREATE ON SCHEMA public TO {name}":      "REVOKE CREATE ON SCHEMA public FROM {name}",
		"ALTER FUNCTION public.equals OWNER TO {name}": "ALTER FUNCTION public.equals OWNER TO CURRENT_USER",
		"ALTER SCHEMA public OWNER TO {name}":          "ALTER SCHEMA public OWNER TO CURRENT_USER",
	} {
		o.Exec(expose)
		expectChosen(t, o, "tableoid = 'public.outbox'::regclass", 3)
		o.Exec(undo)
	}
}

func TestBadConditionIsAUsageError(t *testing.T) {
	o := newOutboxWithRows(t)
	conn := o.Connect()

	for _, o.Backfill = range []setup.Backfill{
		"sent_at IS NULL",
		"id IS",
		"id",
		"id = $1",
		"1 / (id - 3) = 1",
		"nextval('public.outbox_id_seq') > 0",
		"true); COMMIT; DELETE FROM public.outbox WHERE (true",
	} {
		_, err := setup.NewPlanner(o.Context(), conn, nil, o.Options)
		if fault.ExitCode(err) != fault.ExitUsage {
			t.Errorf("%s: got %v, want a usage error", o.Backfill, err)
		}
	}
}
