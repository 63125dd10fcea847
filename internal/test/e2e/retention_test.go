package e2e

import (
	"fmt"
	"testing"
	"time"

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

// newArchivedOutbox follows the guide, which archives to the table outbox_archive.
func newArchivedOutbox(t *testing.T) *production {
	t.Helper()

	o := newProductionOutbox(t)
	o.runbook("guides/delete-old-events", "Archive the rows").rest()

	return o
}

func TestFailingRetentionShowsUntilItsHintIsFollowed(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newArchivedOutbox(t)
	o.exec("REVOKE INSERT ON outbox_archive FROM outbox_cdc")
	o.deliverAndStop("a", 3)

	f := o.startStreaming("--retention", "1ms")
	f.waitMetric("outbox_cdc_retention_failing", 1)
	finding := o.waitCheckReports("retention-failing", true)
	o.waitVerdict("delivering", exitOK)
	expectContains(t, o.expectBare("status"), "may not insert into archive", finding.Fix)

	// The pause before the next run grows with the duration of the failed run, up to one minute.
	o.exec(finding.Fix)
	f.WaitLine(`"msg":"deleted old rows"`, time.Minute+testenv.Timeout)

	o.expectValue("3", "SELECT count(*)::text FROM outbox_archive")
	f.waitMetric("outbox_cdc_retention_failing", 0)
	o.waitCheckReports("retention-failing", false)
}

func TestOnlySetupNamesTheArchive(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), definedWith("--archive-to", "history"))
	o.deliverAndStop("a", 2)

	for _, command := range []string{"start", "prune"} {
		expectError(t, o.run(command, "--retention", "1h", "--archive-to", "other"), exitUsage, "unknown flag", ".")
	}

	o.expectPrune(pruned{Deleted: 2, Archived: 2})
	o.expectValue("2", "SELECT count(*)::text FROM history")

	// A dropped archive stops the deletion until setup has created it again.
	o.exec("DROP TABLE history")
	expectError(t, o.run("prune", "--retention", "1ms"), exitOperator, "does not exist", "setup")
	o.succeed("setup")
	o.expectPrune(pruned{})
}

func TestArchiveNeedsOnlyTheColumnsOfTheEvent(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newArchivedOutbox(t)
	o.exec("ALTER TABLE outbox ADD note text DEFAULT 'new'")
	o.deliverAndStop("a", 2)

	expectContains(t, o.waitCheckReports("table-archive", true).Fix, "ADD COLUMN IF NOT EXISTS note text")
	o.expectPrune(pruned{Deleted: 2, Archived: 2})

	o.exec("ALTER TABLE outbox_archive DROP payload")
	o.startStreaming()
	o.insert("b", 1)
	o.deliverAll()

	expectError(t, o.run("prune", "--retention", "1ms"), exitOperator, "no column payload", "ADD COLUMN")
	expectContains(t, o.expectBare("status"), "no column payload")

	o.exec(o.waitCheckReports("table-archive", true).Fix)
	o.expectPrune(pruned{Deleted: 1, Archived: 1})
	o.expectValue("3 1", "SELECT count(*) || ' ' || count(note) FROM outbox_archive")
}

func TestUnsuitableArchiveIsRefused(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.sibling(inTable("refunds"), definedWith("--state-schema", "team"))
	o.exec(`CREATE TABLE "History" (LIKE outbox)`, "CREATE TABLE customers (id int)")

	for _, archive := range []string{"outbox", "public.refunds"} {
		expectError(t, o.run("setup", "--update", "--archive-to", archive), exitUsage, "an event again", "--archive-to")
	}

	expectError(t, o.run("setup", "--update", "--archive-to", "History"), exitUsage, "only in case", `"History"`)
	expectError(t, o.run("setup", "--update", "--archive-to", "customers"), exitOperator, "no column event_id", "ADD COLUMN")
	expectError(t, o.run("setup", "--update", "--archive-to", "audit.history"), exitOperator, "create archive", "CREATE SCHEMA")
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
