package check_test

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/setuptest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const createOutboxSQL = `
	CREATE TABLE outbox (event_id uuid, n int, "when" date, aggregate_type text, event_type text, payload jsonb)`

func TestSetupRequiresAUniqueEventID(t *testing.T) {
	testenv.Slow(t)

	const (
		plain  = createOutboxSQL + ";"
		byDate = createOutboxSQL + ` PARTITION BY RANGE ("when");`

		// The columns of this partition have other numbers than those of its parent.
		twoLevels = byDate + `
			CREATE TABLE rest (n int, payload jsonb, event_id uuid, "when" date, aggregate_type text, event_type text)
				PARTITION BY LIST (n);
			ALTER TABLE outbox ATTACH PARTITION rest DEFAULT;`

		asOwner   = "; -- as the owner"
		plainFix  = "CREATE UNIQUE INDEX CONCURRENTLY ON public.outbox (event_id)" + asOwner
		byDateFix = `CREATE UNIQUE INDEX ON public.outbox (event_id, "when")` + asOwner
	)

	// The fix is empty if the table is accepted.
	tests := map[string]struct{ sql, fix string }{
		"primary key":      {plain + "ALTER TABLE outbox ADD PRIMARY KEY (event_id)", ""},
		"included column":  {plain + "CREATE UNIQUE INDEX ON outbox (event_id) INCLUDE (n)", ""},
		"no index":         {plain, plainFix},
		"ordinary index":   {plain + "CREATE INDEX ON outbox (event_id)", plainFix},
		"composite key":    {plain + "ALTER TABLE outbox ADD PRIMARY KEY (event_id, n)", plainFix},
		"ID second":        {plain + "CREATE UNIQUE INDEX ON outbox (n, event_id)", plainFix},
		"ID only included": {plain + "CREATE UNIQUE INDEX ON outbox (n) INCLUDE (event_id)", plainFix},
		"partial index":    {plain + "CREATE UNIQUE INDEX ON outbox (event_id) WHERE n > 0", plainFix},
		"expression":       {plain + "CREATE UNIQUE INDEX ON outbox (event_id, (n + 1))", plainFix},
		"invalid index": {
			plain + `CREATE UNIQUE INDEX ON outbox (event_id);
				UPDATE pg_index SET indisvalid = false WHERE indrelid = 'outbox'::regclass`,
			plainFix,
		},

		"partition key second":     {byDate + `CREATE UNIQUE INDEX ON outbox (event_id, "when")`, ""},
		"partition key first":      {byDate + `CREATE UNIQUE INDEX ON outbox ("when", event_id)`, byDateFix},
		"partition key and more":   {byDate + `CREATE UNIQUE INDEX ON outbox (event_id, "when", n)`, byDateFix},
		"keys of two levels":       {twoLevels + `CREATE UNIQUE INDEX ON outbox (event_id, "when", n)`, ""},
		"two levels without index": {twoLevels, `CREATE UNIQUE INDEX ON public.outbox (event_id, n, "when")` + asOwner},
		"partition without index": {
			byDate + `CREATE TABLE rest PARTITION OF outbox DEFAULT; CREATE UNIQUE INDEX ON ONLY outbox (event_id, "when")`,
			byDateFix,
		},
		"partitioned by ID": {
			createOutboxSQL + " PARTITION BY HASH (event_id)",
			"CREATE UNIQUE INDEX ON public.outbox (event_id)" + asOwner,
		},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			o := setuptest.Empty(t, testenv.Postgres(t))
			o.NoSlot = true
			o.Exec(test.sql)

			if test.fix != "" {
				expectSetupToRequireIndex(t, o, test.fix)
				o.Exec(test.fix)
			}

			o.MustSetup()
		})
	}
}

func expectSetupToRequireIndex(t *testing.T, o setuptest.Outbox, fix string) {
	t.Helper()

	const countObjectsSQL = "SELECT (SELECT count(*) FROM pg_class) + (SELECT count(*) FROM pg_publication)"

	before := testenv.Query(t, o.URL, countObjectsSQL)[0]

	err := o.Setup()
	if err == nil {
		t.Fatal("setup accepted the table")
	}
	if failure := fault.Classify(err); failure.Code != fault.CodeTableUniqueID || failure.Hint != fix {
		t.Fatalf("got %v with hint %q, want %s with hint %q", err, failure.Hint, fault.CodeTableUniqueID, fix)
	}

	if testenv.Query(t, o.URL, countObjectsSQL)[0] != before {
		t.Error("the failed setup changed the database")
	}
}

func TestPartitioningByAnExpressionIsRejected(t *testing.T) {
	o := setuptest.Empty(t, testenv.Postgres(t))
	o.Exec(createOutboxSQL + " PARTITION BY LIST ((n % 4))")

	expectFinding(t, o.Preflight(), rules.LevelFail, fault.CodeTableUniqueID, "partition the table by columns")
}

func TestOnlyCheckWarnsAboutSequenceIDs(t *testing.T) {
	testenv.Slow(t)

	for column, wantWarning := range map[string]bool{
		"bigserial":                          true,
		"int GENERATED ALWAYS AS IDENTITY":   true,
		"bigint":                             true,
		"text DEFAULT 'e' || nextval('ids')": true,
		"text DEFAULT gen_random_uuid()":     false,
		"uuid":                               false,
		"uuid DEFAULT md5(nextval('ids')::text)::uuid": false,
	} {
		t.Run(column, func(t *testing.T) {
			o := setuptest.Empty(t, testenv.Postgres(t))
			o.Exec("CREATE SEQUENCE ids",
				"CREATE TABLE outbox (n serial, event_id "+column+" UNIQUE, aggregate_type text, event_type text, payload jsonb)")
			o.MustSetup()

			findings := checkAll(t, o, unreachableNATS)
			if findings.Warnings().Has(fault.CodeTableSequenceID) != wantWarning {
				t.Errorf("want a warning: %t, got %v", wantWarning, findings)
			}

			if findings := o.Preflight(); len(findings) > 0 {
				t.Errorf("a forwarder would report %v", findings)
			}
		})
	}
}
