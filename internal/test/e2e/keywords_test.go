package e2e

import (
	"slices"
	"testing"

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

func withKeywordNames(o *outbox) {
	o.table = `"user"."order"`
	o.flags = append(o.flags, "--publication", "all")
}

func TestEveryCommandQuotesKeywords(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), withKeywordNames, func(o *outbox) {
		o.exec(createKeywordTableSQL)
		o.flags = append(o.flags, "--columns", keywordColumns)
	})

	succeed := func(args ...string) {
		t.Helper()
		o.run(args...).WaitExit(0, testenv.Timeout)
	}
	insert := func(occurredAt string, topic any) string {
		return o.value(`INSERT INTO "user"."order" ("when", "to") VALUES ($1, $2) RETURNING "select"::text`, occurredAt, topic)
	}

	// With events waiting, these commands also read the slot.
	first := insert("2020-01-01", nil)
	poison := insert("2022-01-01", "elsewhere")
	succeed("setup")
	succeed("check")
	o.expectRecover(recovered{})

	f := o.startStreaming()
	o.deliverAllButDeadLetters()
	succeed("dead-letter", "list")
	succeed("dead-letter", "show", poison)

	o.exec(`UPDATE "user"."order" SET "to" = NULL`)
	succeed("dead-letter", "retry", poison)
	o.deliverAll()
	f.stop()

	skipped := insert("2022-01-02", nil)
	o.dropSlot()
	o.expectRecover(recovered{Queued: 1})

	o.startStreaming()
	o.deliverAll()
	succeed("verify")
	succeed("verify", "--since", "2019-01-01T00:00:00Z")
	o.waitVerdict("delivering", 0)

	succeed("replay", "--event-id", first)
	succeed("replay", "--since", "2021-01-01T00:00:00Z")
	succeed("replay", "--aggregate", "order/1")
	o.deliverAll()

	want := []string{first, poison, skipped, first, poison, skipped}
	if got := o.republished("replay"); !slices.Equal(got, want) {
		t.Errorf("replayed %q, want %q", got, want)
	}

	// This drops one partition and deletes rows from the other.
	o.update("--archive-to", `"user"."check"`)
	o.expectPrune(pruned{Deleted: 3, Archived: 3})
	o.expectValue("t", `SELECT to_regclass('"user"."end"') IS NULL`)
}

func TestSuggestedFixesQuoteKeywords(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), withKeywordNames)

	type finding struct{ Code, Fix string }

	findingWithCode := func(code string) finding {
		report := documentOf[struct{ Findings []finding }](o, exitOperator, "check")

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
		o.exec(damage)
		o.exec(findingWithCode(code).Fix)
	}

	o.run("check").WaitExit(0, testenv.Timeout)
}
