package commands

import (
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestStatusWithoutPrivilegesDoesNotBlameTheLeader(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartStreaming()

	role := testenv.UniqueName("monitor")
	o.ForwarderDatabaseURL = testenv.WithUser(t, o.DatabaseURL, role, "")

	// Each statement gets the role one step further.
	for _, statement := range []string{
		"SELECT",
		"CREATE ROLE " + role + " LOGIN",
		"GRANT USAGE ON SCHEMA outbox_cdc TO " + role + "; GRANT SELECT ON outbox_cdc.outbox_definition TO " + role,
		"GRANT SELECT ON outbox_cdc.outbox_migration TO " + role,
	} {
		o.Exec(statement)
		o.WaitVerdict("unknown", e2e.ExitFailed)
	}
}

func TestCheckRepeatsTheLeadersLastFailure(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	undo := o.RejectDeadLetters()

	o.InsertEvent("a", "1", "elsewhere")
	f.WaitFailed()
	e2e.ExpectError(t, o.Run("check"), e2e.ExitOperator, "obstacle", ".")

	f.Stop()
	e2e.ExpectError(t, o.Run("check"), e2e.ExitOperator, "obstacle", "outbox-cdc start")

	undo()
	o.StartStreaming()
	later := o.InsertEvent("b", "2")
	o.DeliverAllButDeadLetters()
	o.ExpectStored(later)
	o.Run("check").WaitExit(e2e.ExitOK, 2*testenv.Timeout)
}

func TestMovingDefaultPartitionRowsPublishesNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const warning = "the default partition public.outbox_rest has rows"

	o := e2e.NewProductionServers(t, testenv.CopyPostgres(t, nil))
	table := o.Runbook("guides/delete-old-events", "Partition the table")
	table.Next()
	table.Blocks = nil // The daily maintenance has been missed.
	o.Install()

	o.DeliverAndStop("delivered", 3)
	o.Insert("waiting", 2)
	e2e.ExpectContains(t, o.ExpectBare("check"), warning)

	o.Runbook("guides/delete-old-events", "Empty the default partition").Next()
	o.ExpectValue("0", "SELECT count(*)::text FROM outbox_rest")

	if findings := o.ExpectBare("check"); strings.Contains(findings, warning) {
		t.Errorf("check still warns:\n%s", findings)
	}

	// The stream would otherwise discard a second copy.
	o.UpdateStream(e2e.ShortWindow)
	o.StartStreaming()
	o.Insert("later", 1)
	o.DeliverAll()
	o.ExpectAll()
}

func TestHintForInvalidHeadersLeadsToDelivery(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const insertSQL = `
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, headers)
		VALUES ('order', 'a', 'placed', $1::text::jsonb)
		RETURNING event_id::text`

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	empty := o.Value(insertSQL, "[]")
	invalid := o.Value(insertSQL, `{"X-Stamp-App\\Bus": "1"}`)

	f := o.StartStreaming()
	o.DeliverAllButDeadLetters()
	o.ExpectStored(empty)
	f.Stop()

	_, fix, _ := strings.Cut(o.ExpectBare("dead-letter", "show", invalid), "without that column: outbox-cdc ")
	o.ExpectBare(strings.Fields(strings.ReplaceAll(fix, "'", ""))...)

	o.StartStreaming()
	o.Succeed("dead-letter", "retry", invalid)
	o.DeliverAll()
	o.WaitMessageCount(2)
}
