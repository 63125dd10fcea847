package commands

import (
	"fmt"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// waitCheckReports waits until check has a finding, or no longer has it, and returns it.
func waitCheckReports(o *e2e.Outbox, code string, isWanted bool) (finding rules.Finding) {
	o.TB.Helper()

	testenv.Eventually(o.TB, testenv.Timeout, func() error {
		var found bool
		if finding, found = o.Findings("check")[code]; found != isWanted {
			return fmt.Errorf("check reports %s: %t, want %t", code, found, isWanted)
		}

		return nil
	})

	return finding
}

// newArchivedOutbox follows the guide, which archives to the table outbox_archive.
func newArchivedOutbox(t *testing.T) *e2e.Production {
	t.Helper()

	o := e2e.NewProductionOutbox(t)
	o.Runbook("guides/delete-old-events", "Archive the rows").Rest()

	return o
}

func TestFailingRetentionShowsUntilItsHintIsFollowed(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newArchivedOutbox(t)
	o.Exec("REVOKE INSERT ON outbox_archive FROM outbox_cdc")
	o.DeliverAndStop("a", 3)

	f := o.StartStreaming("--retention", "1ms")
	f.WaitMetric("outbox_cdc_retention_failing", 1)
	finding := waitCheckReports(o.Outbox, "retention-failing", true)
	o.WaitVerdict("delivering", e2e.ExitOK)
	e2e.ExpectContains(t, o.ExpectBare("status"), "may not insert into archive", finding.Fix)

	// The pause before the next run grows with the duration of the failed run, up to one minute.
	o.Exec(finding.Fix)
	f.WaitLine(`"msg":"deleted old rows"`, time.Minute+testenv.Timeout)

	o.ExpectValue("3", "SELECT count(*)::text FROM outbox_archive")
	f.WaitMetric("outbox_cdc_retention_failing", 0)
	waitCheckReports(o.Outbox, "retention-failing", false)
}

func TestOnlySetupNamesTheArchive(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.DefinedWith("--archive-to", "history"))
	o.DeliverAndStop("a", 2)

	for _, command := range []string{"start", "prune"} {
		e2e.ExpectError(t, o.Run(command, "--retention", "1h", "--archive-to", "other"), e2e.ExitUsage, "unknown flag", ".")
	}

	o.ExpectPrune(e2e.Pruned{Deleted: 2, Archived: 2})
	o.ExpectValue("2", "SELECT count(*)::text FROM history")

	// A dropped archive stops the deletion until setup has created it again.
	o.Exec("DROP TABLE history")
	e2e.ExpectError(t, o.Run("prune", "--retention", "1ms"), e2e.ExitOperator, "does not exist", "setup")
	o.Succeed("setup")
	o.ExpectPrune(e2e.Pruned{})
}

func TestArchiveNeedsOnlyTheColumnsOfTheEvent(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newArchivedOutbox(t)
	o.Exec("ALTER TABLE outbox ADD note text DEFAULT 'new'")
	o.DeliverAndStop("a", 2)

	e2e.ExpectContains(t, waitCheckReports(o.Outbox, "table-archive", true).Fix, "ADD COLUMN IF NOT EXISTS note text")
	o.ExpectPrune(e2e.Pruned{Deleted: 2, Archived: 2})

	o.Exec("ALTER TABLE outbox_archive DROP payload")
	o.StartStreaming()
	o.Insert("b", 1)
	o.DeliverAll()

	e2e.ExpectError(t, o.Run("prune", "--retention", "1ms"), e2e.ExitOperator, "no column payload", "ADD COLUMN")
	e2e.ExpectContains(t, o.ExpectBare("status"), "no column payload")

	o.Exec(waitCheckReports(o.Outbox, "table-archive", true).Fix)
	o.ExpectPrune(e2e.Pruned{Deleted: 1, Archived: 1})
	o.ExpectValue("3 1", "SELECT count(*) || ' ' || count(note) FROM outbox_archive")
}

func TestUnsuitableArchiveIsRefused(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Sibling(e2e.InTable("refunds"), e2e.DefinedWith("--state-schema", "team"))
	o.Exec(`CREATE TABLE "History" (LIKE outbox)`, "CREATE TABLE customers (id int)")

	for _, archive := range []string{"outbox", "public.refunds"} {
		e2e.ExpectError(t, o.Run("setup", "--update", "--archive-to", archive), e2e.ExitUsage, "an event again", "--archive-to")
	}

	e2e.ExpectError(t, o.Run("setup", "--update", "--archive-to", "History"), e2e.ExitUsage, "only in case", `"History"`)
	e2e.ExpectError(t, o.Run("setup", "--update", "--archive-to", "customers"), e2e.ExitOperator, "no column event_id", "ADD COLUMN")
	e2e.ExpectError(t, o.Run("setup", "--update", "--archive-to", "audit.history"), e2e.ExitOperator, "create archive", "CREATE SCHEMA")
}

func TestForeignKeysAreNamedBeforePruning(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("a", 2)
	o.Exec("CREATE TABLE webhook AS SELECT event_id FROM outbox")

	for action, effect := range map[string]string{"CASCADE": "also deletes", "SET NULL": "overwrites", "RESTRICT": "fails"} {
		o.Exec("ALTER TABLE webhook ADD CONSTRAINT hook FOREIGN KEY (event_id) REFERENCES outbox (event_id) ON DELETE " + action)

		finding := waitCheckReports(o, "table-foreign-key", true)
		e2e.ExpectContains(t, finding.Message, "hook of public.webhook", effect)
		e2e.ExpectContains(t, o.ExpectBare("prune", "--retention", "1ms", "--dry-run"), finding.Message)

		if action == "RESTRICT" {
			e2e.ExpectError(t, o.Run("prune", "--retention", "1ms"), e2e.ExitOperator, "webhook", "foreign key")
		}

		o.Exec(finding.Fix)
	}

	waitCheckReports(o, "table-foreign-key", false)
}
