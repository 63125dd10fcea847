package commands

import (
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// The schema must be a keyword too, because PostgreSQL accepts any unquoted word after a dot.
const createKeywordTableSQL = `
	CREATE SCHEMA "user";

	CREATE TABLE "user"."order" (
		"limit"  bigserial,
		"select" uuid        DEFAULT gen_random_uuid(),
		"group"  text        DEFAULT 'order',
		"from"   text        DEFAULT '1',
		"case"   text        DEFAULT 'placed',
		"to"     text,
		"table"  jsonb       DEFAULT '{}',
		"when"   timestamptz
	) PARTITION BY RANGE ("when");

	CREATE UNIQUE INDEX ON "user"."order" ("select", "when");
	CREATE INDEX ON "user"."order" ("limit");
	CREATE TABLE "user"."end" PARTITION OF "user"."order" FOR VALUES FROM (MINVALUE) TO ('2021-01-01');
	CREATE TABLE "user"."default" PARTITION OF "user"."order" DEFAULT`

const keywordColumns = "event_id=select,aggregate_type=group,aggregate_id=from,event_type=case," +
	"topic=to,payload=table,occurred_at=when"

func withKeywordNames(o *e2e.Outbox) {
	o.Table = `"user"."order"`
	o.Flags = append(o.Flags, "--publication", "all")
}

func TestEveryCommandQuotesKeywords(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), withKeywordNames, func(o *e2e.Outbox) {
		o.Exec(createKeywordTableSQL)
		o.Flags = append(o.Flags, "--columns", keywordColumns)
	})

	succeed := func(args ...string) {
		t.Helper()
		o.Run(args...).WaitExit(0, testenv.Timeout)
	}
	insert := func(occurredAt string, topic any) string {
		return o.Value(`INSERT INTO "user"."order" ("when", "to") VALUES ($1, $2) RETURNING "select"::text`, occurredAt, topic)
	}

	// With events waiting, these commands also read the slot.
	first := insert("2020-01-01", nil)
	poison := insert("2022-01-01", "elsewhere")
	succeed("setup")
	succeed("check")
	o.ExpectRecover(e2e.Recovered{})

	f := o.StartStreaming()
	o.DeliverAllButDeadLetters()
	succeed("dead-letter", "list")
	succeed("dead-letter", "show", poison)

	o.Exec(`UPDATE "user"."order" SET "to" = NULL`)
	succeed("dead-letter", "retry", poison)
	o.DeliverAll()
	f.Stop()

	skipped := insert("2022-01-02", nil)
	o.DropSlot()
	o.ExpectRecover(e2e.Recovered{Queued: 1})

	o.StartStreaming()
	o.DeliverAll()
	succeed("verify")
	succeed("verify", "--since", "2019-01-01T00:00:00Z")
	o.WaitVerdict("delivering", 0)

	succeed("replay", "--event-id", first)
	succeed("replay", "--since", "2021-01-01T00:00:00Z")
	succeed("replay", "--aggregate", "order/1")
	o.DeliverAll()

	want := []string{first, poison, skipped, first, poison, skipped}
	if got := o.Republished("replay"); !slices.Equal(got, want) {
		t.Errorf("replayed %q, want %q", got, want)
	}

	// This drops one partition and deletes rows from the other.
	o.Update("--archive-to", `"user"."check"`)
	o.ExpectPrune(e2e.Pruned{Deleted: 3, Archived: 3})
	o.ExpectValue("t", `SELECT to_regclass('"user"."end"') IS NULL`)
}

func TestSuggestedFixesQuoteKeywords(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), withKeywordNames)

	type finding struct{ Code, Fix string }

	findingWithCode := func(code string) finding {
		report := e2e.DocumentOf[struct{ Findings []finding }](o, e2e.ExitOperator, "check")

		i := slices.IndexFunc(report.Findings, func(f finding) bool { return f.Code == code })
		if i < 0 {
			t.Fatalf("no finding %s in %+v", code, report)
		}

		return report.Findings[i]
	}

	for code, damage := range map[string]string{
		"publication-table":   `ALTER PUBLICATION "all" DROP TABLE "user"."order"`,
		"publication-publish": `ALTER PUBLICATION "all" SET (publish = 'update')`,
	} {
		o.Exec(damage)
		o.Exec(findingWithCode(code).Fix)
	}

	o.Run("check").WaitExit(0, testenv.Timeout)
}
