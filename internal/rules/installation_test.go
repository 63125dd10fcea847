package rules_test

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/setuptest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const dropSlotSQL = "SELECT pg_drop_replication_slot('{name}')"

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func TestEachFindingNamesItsFix(t *testing.T) {
	testenv.Slow(t)

	tests := []struct {
		name       string
		minVersion int
		sql        []string
		columns    string
		code       fault.Code
		fix        string
	}{
		{
			name: "dropped table",
			sql:  []string{"DROP TABLE outbox"},
			code: fault.CodeTableMissing,
			fix:  "restore the table",
		},
		{
			name: "view",
			sql:  []string{"DROP TABLE outbox", "CREATE VIEW outbox AS SELECT 1"},
			code: fault.CodeTableKind,
		},
		{
			name: "unlogged table",
			sql:  []string{"DROP PUBLICATION {name}", "ALTER TABLE outbox SET UNLOGGED"},
			code: fault.CodeTableUnlogged,
			fix:  "ALTER TABLE public.outbox SET LOGGED",
		},
		{
			name: "child table",
			sql:  []string{"CREATE TABLE child () INHERITS (outbox)"},
			code: fault.CodeTableInherited,
			fix:  "inheritance and hypertables are not supported",
		},
		{
			name: "dropped event ID",
			sql:  []string{"ALTER TABLE outbox DROP event_id"},
			code: fault.CodeTableColumn,
			fix:  "restore the column",
		},
		{
			name: "publication of another program",
			sql:  []string{"DROP PUBLICATION {name}", "CREATE PUBLICATION {name}"},
			code: fault.CodePublicationTable,
			fix:  "others may use the publication",
		},
		{
			name:    "mapping to a missing column",
			columns: `topic="user"`,
			code:    fault.CodeTableColumn,
			fix:     "topic=COLUMN",
		},
		{
			name: "large object payload",
			sql:  []string{"ALTER TABLE outbox ALTER payload TYPE oid USING 1"},
			code: fault.CodeTableColumnType,
			fix:  "ALTER TABLE public.outbox ALTER COLUMN payload TYPE text",
		},
		{
			name: "integer headers",
			sql:  []string{"ALTER TABLE outbox ALTER headers TYPE int USING 1"},
			code: fault.CodeTableColumnType,
			fix:  "headers TYPE text",
		},
		{
			name: "shadowing table",
			sql:  []string{"CREATE SCHEMA postgres CREATE TABLE outbox ()"},
			code: fault.CodeTableShadowed,
			fix:  "rename postgres.outbox",
		},
		{
			name: "dropped publication",
			sql:  []string{"DROP PUBLICATION {name}"},
			code: fault.CodePublicationMissing,
			fix:  "outbox-cdc publication create",
		},
		{
			name: "unpublished outbox",
			sql:  []string{"ALTER PUBLICATION {name} DROP TABLE outbox"},
			code: fault.CodePublicationTable,
			fix:  "ALTER PUBLICATION {name} ADD TABLE public.outbox",
		},
		{
			name: "unpublished inserts",
			sql:  []string{"ALTER PUBLICATION {name} SET (publish = 'update')"},
			code: fault.CodePublicationPublish,
			fix:  "ALTER PUBLICATION {name} SET (publish = 'insert')",
		},
		{
			name:       "column list",
			minVersion: 15,
			sql:        []string{"ALTER PUBLICATION {name} SET TABLE outbox (id, event_id)"},
			code:       fault.CodePublicationColumns,
			fix:        "SET TABLE public.outbox",
		},
		{
			name: "stored generated column",
			sql: []string{
				"ALTER TABLE outbox DROP payload, ADD payload text GENERATED ALWAYS AS (aggregate_type) STORED",
			},
			code: fault.CodePublicationColumns,
			fix:  "ALTER",
		},
		{
			name:       "virtual generated column",
			minVersion: 18,
			sql: []string{
				"ALTER TABLE outbox DROP payload, ADD payload text GENERATED ALWAYS AS (aggregate_type) VIRTUAL",
			},
			code: fault.CodePublicationColumns,
			fix:  "--columns payload=",
		},
		{
			name: "dropped slot",
			sql:  []string{dropSlotSQL},
			code: fault.CodeSlotMissing,
			fix:  "outbox-cdc recover",
		},
		{
			name:       "slot without failover",
			minVersion: 17,
			sql:        []string{dropSlotSQL, "SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')"},
			code:       fault.CodeSlotFailover,
			fix:        "outbox-cdc recover",
		},
		{
			name: "slot with another plugin",
			sql:  []string{dropSlotSQL, "SELECT pg_create_logical_replication_slot('{name}', 'test_decoding')"},
			code: fault.CodeSlotForeign,
		},
		{
			name: "physical slot",
			sql:  []string{dropSlotSQL, "SELECT pg_create_physical_replication_slot('{name}')"},
			code: fault.CodeSlotForeign,
		},
		{
			name: "two-phase slot",
			sql: []string{
				dropSlotSQL,
				"SELECT pg_create_logical_replication_slot('{name}', 'pgoutput', false, true)",
			},
			code: fault.CodeSlotTwoPhase,
			fix:  "outbox-cdc recover",
		},
		{
			name: "dropped dead letter table",
			sql:  []string{"DROP TABLE outbox_cdc.outbox_dead_letter"},
			code: fault.CodeSchemaDamaged,
			fix:  "outbox-cdc migrate up",
		},
	}

	for _, test := range tests {
		if testenv.Postgres(t).Major() < test.minVersion {
			continue
		}

		t.Run(test.name, func(t *testing.T) {
			o := setuptest.New(t)
			o.Exec(test.sql...)
			if test.columns != "" {
				o.Columns = parseMapping(t, test.columns)
			}

			findings := o.Preflight()

			i := slices.IndexFunc(findings, func(f rules.Finding) bool { return f.Code == test.code })
			if i < 0 {
				t.Fatalf("no %s in %v", test.code, findings)
			}
			if want := o.Expand(test.fix); !strings.Contains(findings[i].Fix, want) {
				t.Errorf("fix is %q, want %q", findings[i].Fix, want)
			}
		})
	}
}

func parseMapping(t *testing.T, text string) decode.Mapping {
	t.Helper()

	mapping, err := definition.ParseMapping(text)
	if err != nil {
		t.Fatal(err)
	}

	return mapping
}

func TestPartitionsMustBePublishedViaTheRoot(t *testing.T) {
	const partitionOutboxSQL = `
		DROP TABLE outbox;
		CREATE TABLE outbox (event_id uuid, aggregate_type text, event_type text, payload jsonb, at date)
			PARTITION BY RANGE (at);
		CREATE UNIQUE INDEX ON outbox (event_id, at);
		CREATE TABLE outbox_1 PARTITION OF outbox DEFAULT;
		ALTER PUBLICATION {name} ADD TABLE outbox;
		ALTER PUBLICATION {name} SET (publish_via_partition_root = %t)`

	for _, viaRoot := range []bool{true, false} {
		o := setuptest.New(t)
		o.Exec(fmt.Sprintf(partitionOutboxSQL, viaRoot))

		findings := o.Preflight()

		isRefused := findings.Fault() != nil && findings.Has(fault.CodePublicationRoot)
		if isRefused == viaRoot {
			t.Errorf("publish_via_partition_root = %t: %v", viaRoot, findings)
		}
	}
}

func TestNewerSchemaOnlyWarns(t *testing.T) {
	o := setuptest.New(t)
	o.Exec("INSERT INTO outbox_cdc.outbox_migration VALUES (999)")

	findings := o.Preflight()

	if !findings.Warnings().Has(fault.CodeSchemaNewer) {
		t.Error("there is no warning about the newer schema")
	}
	if err := findings.Fault(); err != nil {
		t.Error(err)
	}
}

func TestLockedReceiptsDoNotBlockInspection(t *testing.T) {
	o := setuptest.New(t)

	locker := testenv.Connect(t, o.URL)
	if _, err := locker.Exec(t.Context(), "BEGIN; LOCK outbox_cdc.outbox_receipt, outbox_cdc.outbox_source"); err != nil {
		t.Fatal(err)
	}

	if findings := o.Preflight(); len(findings) > 0 {
		t.Errorf("unexpected findings: %v", findings)
	}
}
