package e2e

import (
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestStatusWithoutPrivilegesDoesNotBlameTheLeader(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startStreaming()

	role := testenv.UniqueName("monitor")
	o.forwarderDatabaseURL = testenv.WithUser(t, o.databaseURL, role, "")

	// Each statement gets the role one step further.
	for _, statement := range []string{
		"SELECT",
		"CREATE ROLE " + role + " LOGIN",
		"GRANT USAGE ON SCHEMA outbox_cdc TO " + role + "; GRANT SELECT ON outbox_cdc.outbox_definition TO " + role,
		"GRANT SELECT ON outbox_cdc.outbox_migration TO " + role,
	} {
		o.exec(statement)
		o.waitVerdict("unknown", exitFailed)
	}
}

func TestCheckRepeatsTheLeadersLastFailure(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	undo := o.rejectDeadLetters()

	o.insertEvent("a", "1", "elsewhere")
	f.waitFailed()
	expectError(t, o.run("check"), exitOperator, "obstacle", ".")

	f.stop()
	expectError(t, o.run("check"), exitOperator, "obstacle", "outbox-cdc start")

	undo()
	o.startStreaming()
	later := o.insertEvent("b", "2")
	o.deliverAllButDeadLetters()
	o.expectStored(later)
	o.run("check").WaitExit(exitOK, 2*testenv.Timeout)
}

func TestMovingDefaultPartitionRowsPublishesNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const warning = "the default partition public.outbox_rest has rows"

	o := newProductionServers(t, testenv.CopyPostgres(t, nil))
	table := o.runbook("guides/delete-old-events", "Partition the table")
	table.next()
	table.blocks = nil // The daily maintenance has been missed.
	o.install()

	o.deliverAndStop("delivered", 3)
	o.insert("waiting", 2)
	expectContains(t, o.expectBare("check"), warning)

	o.runbook("guides/delete-old-events", "Empty the default partition").next()
	o.expectValue("0", "SELECT count(*)::text FROM outbox_rest")

	if findings := o.expectBare("check"); strings.Contains(findings, warning) {
		t.Errorf("check still warns:\n%s", findings)
	}

	// The stream would otherwise discard a second copy.
	o.updateStream(shortWindow)
	o.startStreaming()
	o.insert("later", 1)
	o.deliverAll()
	o.expectAll()
}

func TestHintForInvalidHeadersLeadsToDelivery(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const insertSQL = `
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, headers)
		VALUES ('order', 'a', 'placed', $1::text::jsonb)
		RETURNING event_id::text`

	o := newOutbox(t, testenv.SharedNATS(t))
	empty := o.value(insertSQL, "[]")
	invalid := o.value(insertSQL, `{"X-Stamp-App\\Bus": "1"}`)

	f := o.startStreaming()
	o.deliverAllButDeadLetters()
	o.expectStored(empty)
	f.stop()

	_, fix, _ := strings.Cut(o.expectBare("dead-letter", "show", invalid), "without that column: outbox-cdc ")
	o.expectBare(strings.Fields(strings.ReplaceAll(fix, "'", ""))...)

	o.startStreaming()
	o.succeed("dead-letter", "retry", invalid)
	o.deliverAll()
	o.waitMessageCount(2)
}
