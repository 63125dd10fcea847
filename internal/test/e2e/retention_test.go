package e2e

import (
	"fmt"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// waitCheckReports waits until check has a finding, or no longer has it, and returns it.
func (o *outbox) waitCheckReports(code string, isWanted bool) (finding rules.Finding) {
	o.tb.Helper()

	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		var found bool
		if finding, found = o.findings("check")[code]; found != isWanted {
			return fmt.Errorf("check reports %s: %t, want %t", code, found, isWanted)
		}

		return nil
	})

	return finding
}

func TestFailingRetentionShowsUntilItsHintIsFollowed(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// The forwarder's role cannot create the archive.
	o := newProductionOutbox(t)
	o.env = append(o.env, "OUTBOX_CDC_RETENTION=1ms", "OUTBOX_CDC_ARCHIVE_TO=audit.history")
	o.exec("CREATE SCHEMA audit", `CREATE TABLE "History" (LIKE outbox)`)
	expectError(t, o.run("prune", "--dry-run"), exitOperator, "create archive", "CREATE TABLE")
	expectError(t, o.run("prune", "--archive-to", "History"), exitUsage, "only in case", `"History"`)
	o.deliverAndStop("a", 3)

	f := o.startStreaming()
	f.waitMetric("outbox_cdc_retention_failing", 1)
	finding := o.waitCheckReports("retention-failing", true)
	o.waitVerdict("delivering", exitOK)
	expectContains(t, o.expectBare("status"), "failing: create archive", finding.Fix)

	o.exec(finding.Fix)
	o.expectValue("3", "SELECT count(*)::text FROM audit.history")
	f.waitMetric("outbox_cdc_retention_failing", 0)
	o.waitCheckReports("retention-failing", false)
}

func TestArchiveSurvivesANewColumn(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newProductionOutbox(t)
	o.exec("CREATE TABLE history (LIKE outbox)", "GRANT INSERT ON history TO outbox_cdc", "ALTER TABLE outbox ADD note text DEFAULT 'new'")
	o.deliverAndStop("a", 2)

	p := o.run("prune", "--retention", "1ms", "--archive-to", "history")
	p.WaitExit(exitOK, testenv.Timeout)
	expectContains(t, p.Stderr(), "ADD COLUMN IF NOT EXISTS note text")

	o.exec("ALTER TABLE history OWNER TO outbox_cdc")
	o.deliverAndStop("b", 1)
	o.expectPrune(pruned{Deleted: 1, Archived: 1}, "--archive-to", "history")
	o.expectValue("3 1", "SELECT count(*) || ' ' || count(note) FROM history")

	o.exec("ALTER TABLE history DROP payload")
	expectError(t, o.run("prune", "--retention", "1ms", "--archive-to", "history"), exitOperator, "no column payload", "ADD COLUMN")
}

func TestPublishedArchiveIsRefused(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.sibling(inTable("refunds"), definedWith("--state-schema", "team"))

	for _, archive := range []string{"outbox", "public.refunds"} {
		for _, command := range [][]string{{"prune"}, {"prune", "--dry-run"}, {"start", "--http", "off"}} {
			p := o.run(append(command, "--retention", "1h", "--archive-to", archive)...)
			expectError(t, p, exitUsage, "an event again", "--archive-to")
		}
	}
}

func TestForeignKeysAreNamedBeforePruning(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("a", 2)
	o.exec("CREATE TABLE webhook AS SELECT event_id FROM outbox")

	for action, effect := range map[string]string{"CASCADE": "also deletes", "SET NULL": "overwrites", "RESTRICT": "fails"} {
		o.exec("ALTER TABLE webhook ADD CONSTRAINT hook FOREIGN KEY (event_id) REFERENCES outbox (event_id) ON DELETE " + action)

		finding := o.waitCheckReports("table-foreign-key", true)
		expectContains(t, finding.Message, "hook of public.webhook", effect)
		expectContains(t, o.expectBare("prune", "--retention", "1ms", "--dry-run"), finding.Message)

		if action == "RESTRICT" {
			expectError(t, o.run("prune", "--retention", "1ms"), exitOperator, "webhook", "foreign key")
		}

		o.exec(finding.Fix)
	}

	o.waitCheckReports("table-foreign-key", false)
}
