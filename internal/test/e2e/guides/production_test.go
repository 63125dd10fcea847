package guides

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestProductionProcedureEndsWithoutWarnings(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewProductionServers(t, testenv.CopyPostgres(t, nil))

	// The test's server has this setting on its command line, which would hide a mistake in the text.
	p.ExpectValue("logical", "SELECT max(setting) FROM pg_file_settings WHERE name = 'wal_level'")

	p.Runbook("guides/production", "5. Create the outbox").Rest()
	p.Runbook("guides/production", "6. Grant the privileges").Rest()
	p.Runbook("guides/production", "7. Reject oversized events").Rest()

	startTwoForwarders(p.Runbook("guides/production", "8. Start two forwarders"))

	p.Runbook("guides/production", "9. Check the setup").Rest()
	expectNoWarning(p.Outbox)

	p.Runbook("guides/production", "10. Send an event").Rest()
	p.ExpectSubjects("outbox.smoke.SmokeTested")
	expectSizeLimits(p.Outbox, "outbox_append")

	// Correcting the row of a dead letter is an update, which is no reason for a warning.
	p.ExpectDeadLetters(p.InsertEvent("poison", "1", "not valid"))
	p.Exec("UPDATE outbox SET topic = NULL WHERE topic IS NOT NULL")
	p.Succeed("dead-letter", "retry", "--all")
	expectNoWarning(p.Outbox)

	p.Runbook("guides/production", "11. Add a consumer").Rest()

	// An ordered consumer needs all of the documented permissions.
	billing := *p.Outbox
	billing.DatabaseURL = e2e.DocumentedURL(t, "BILLING_URL", p.DatabaseURL)
	billing.NATSURL = e2e.DocumentedURL(t, "BILLING_NATS_URL", p.NATSURL)
	billing.RunInbox(inbox.Config{Name: "billing", Ordered: true}, func(context.Context, pgx.Tx, inbox.Event) error { return nil })

	p.ExpectValue(fmt.Sprint(len(p.Rows())), "SELECT count(*) FROM inbox")
	expectNoWarning(p.Outbox)
}

func TestProductionRolesCannotDoEachOthersWork(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewProductionOutbox(t)

	const readSlotSQL = "SELECT pg_logical_slot_peek_binary_changes('outbox', NULL, 1)"

	denied := map[string][]string{
		"APP_URL":      {readSlotSQL, "DELETE FROM outbox", "DELETE FROM outbox_cdc.outbox_receipt"},
		"OWNER_URL":    {readSlotSQL},
		"DATABASE_URL": {"SELECT outbox_append('order', '1', 'forged')", "DELETE FROM outbox_cdc.outbox_definition"},
	}

	for login, statements := range denied {
		for _, sql := range statements {
			_, err := testenv.TryQuery(t.Context(), e2e.DocumentedURL(t, login, p.DatabaseURL), sql)
			if pgErr, ok := errors.AsType[*pgconn.PgError](err); !ok || pgErr.Code != pgerrcode.InsufficientPrivilege {
				t.Errorf("%s as %s: got %v, want insufficient privileges", sql, login, err)
			}
		}
	}

	forwarder := testenv.ConnectNATS(t, p.ForwarderNATSURL)
	if err := errors.Join(forwarder.Publish("$JS.API.STREAM.DELETE.OUTBOX", nil), forwarder.Flush()); err != nil {
		t.Fatal(err)
	}
	if forwarder.LastError() == nil {
		t.Error("the forwarder's NATS user may delete the stream")
	}
}

func TestHintsNameTheRoleInsteadOfAGrant(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewProductionServers(t, testenv.CopyPostgres(t, nil))
	grant := regexp.MustCompile("GRANT|allow this user")

	for _, command := range []string{"start --http off", "setup"} {
		run := p.Run(strings.Fields(command)...)
		run.WaitExit(e2e.ExitOperator, testenv.Timeout)

		e2e.ExpectContains(t, run.Stderr(), "as the owner", "NATS administrator")
		e2e.ExpectNoOutput(t, run, grant)
	}

	p.Install()
	p.ForwarderDatabaseURL = e2e.DocumentedURL(t, "APP_URL", p.DatabaseURL)
	e2e.ExpectError(t, p.Run("verify"), e2e.ExitOperator, "cannot read", "as the forwarder's role")
}

// startTwoForwarders runs the next block twice, and waits for a leader and a standby.
func startTwoForwarders(r *e2e.Runbook) {
	r.TB.Helper()

	remaining := r.Blocks

	for _, state := range []string{"streaming", "standby"} {
		r.Blocks = remaining
		r.Begin().WaitLine(`"state":"`+state+`"`, 2*testenv.Timeout)
	}
}

// expectNoWarning checks that every finding of check is ok.
func expectNoWarning(o *e2e.Outbox) {
	o.TB.Helper()

	findings := e2e.DocumentOf[struct{ Findings rules.Findings }](o, e2e.ExitOK, "check").Findings
	if len(findings) == 0 {
		o.TB.Error("check has no findings at all")
	}

	for _, finding := range findings {
		if finding.Level != rules.LevelOK {
			o.TB.Errorf("check reports %s: %s", finding.Code, finding.Message)
		}
	}
}

// expectSizeLimits checks that the application's largest event is delivered, and that a larger one is rejected.
func expectSizeLimits(o *e2e.Outbox, function string) {
	o.TB.Helper()

	// A control character takes the most room in a message. The quotes of the JSON string count toward its size.
	const appendSQL = "SELECT %s('a', repeat(chr(1), %d - 2), 'b', to_jsonb(repeat('x', %d - 2)))"

	app := *o
	app.DatabaseURL = e2e.DocumentedURL(o.TB, "APP_URL", o.DatabaseURL)

	expectCheckViolation(&app, fmt.Sprintf(appendSQL, function, 4000, 1_000_001))
	expectCheckViolation(&app, fmt.Sprintf(appendSQL, function, 4001, 1_000_000))
	app.Exec(fmt.Sprintf(appendSQL, function, 4000, 1_000_000))

	o.DeliverAll()
	o.ExpectDeadLetters()
	o.ExpectAll()
}

func TestSecondOutboxWorksWithLeastPrivilege(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewProductionOutbox(t)
	p.StartStreaming()
	p.Insert("before", 3)

	refunds := *p.Outbox
	refunds.Slot = "refunds"
	refunds.Stream = "REFUNDS"
	refunds.Table = "public.refunds"

	permissions := p.Runbook("guides/scale", "1. Allow the new stream")
	p.ReplaceForwarderSubjects(e2e.ForwarderSubjects + "\n" + permissions.NextNATSConfig())

	p.Runbook("guides/scale", "2. Create the outbox").Rest()
	p.Runbook("guides/scale", "3. Grant the privileges, and limit the size").Rest()

	// The two forwarders share a machine here, so they cannot both have the documented port.
	start := p.Runbook("guides/scale", "4. Start two more forwarders")
	start.Blocks[0].Code = strings.Replace(start.Blocks[0].Code, "127.0.0.1:9478", "off", 1)
	startTwoForwarders(start)

	p.Runbook("guides/scale", "5. Send an event, and check").Rest()
	refunds.ExpectSubjects("refunds.smoke.SmokeTested")
	expectSizeLimits(&refunds, "refunds_append")
	expectNoWarning(&refunds)
	refunds.Succeed("verify")

	p.Insert("after", 3)
	p.ExpectAll()
}

func TestUpgradeByLogicalReplicationRepeatsNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewProductionOutbox(t)
	p.UpdateStream(e2e.ShortWindow)
	f := p.StartStreaming()
	p.Insert("copied", 3)

	newServer := testenv.NewPostgres(t, devstack.PostgresOptions{BinDir: os.Getenv(e2e.NewBinDirEnv)})
	newDatabaseURL := e2e.PrepareProductionPostgres(t, newServer)

	// The procedure needs the pg_dump of the new version.
	newBinDir := filepath.Dir(newServer.Command(t.Context(), "pg_dump").Path)
	path := strings.Join([]string{filepath.Dir(testenv.Binary(t)), newBinDir, os.Getenv("PATH")}, ":")

	step := func(title string) {
		p.Runbook("guides/upgrade", title).Rest("NEW_ADMIN_URL="+newDatabaseURL, "PATH="+path)
	}

	step("1. Prepare the new server")
	step("2. Start replicating")
	p.Insert("while copying", 3)
	step("3. Wait for the first copy")
	p.Insert("replicated", 3)

	step("4. Stop the producers, and then the forwarders")
	f.Stop()
	want := p.Rows()

	step("5. Let the new server catch up")
	step("6. Copy the sequences")
	e2e.StopServer(t, p.Postgres, devstack.StopFast)

	p.DatabaseURL = newDatabaseURL
	p.LogInAsForwarder()

	leader := p.Runbook("guides/upgrade", "7. Switch to the new server").Begin()
	leader.WaitLine(`"state":"streaming"`, 2*testenv.Timeout)

	const appendSQL = "SELECT outbox_append('order', 'upgraded', 'placed')::text"
	want = append(want, testenv.Query(t, e2e.DocumentedURL(t, "APP_URL", newDatabaseURL), appendSQL)...)

	step("8. Confirm")
	p.ExpectStored(want...)

	// The flag is no longer needed.
	leader.Kill()
	p.StartStreaming()
	p.Insert("without the flag", 3)
	p.ExpectAll()
}

func TestEachWayToPublishAgainWorks(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewProductionOutbox(t)
	f := p.StartStreaming("--recover=false")
	p.Insert("42", 3)
	ids := p.IDsOf("42")

	p.Runbook("guides/troubleshooting", "Delivery is behind").Rest()
	p.Runbook("guides/troubleshooting", "Find the event").Rest()

	p.DropSlot()
	missed := p.InsertEvent("missed", "1")
	p.Runbook("guides/troubleshooting", "The slot is lost").Rest()
	e2e.ExpectIDs(t, p.Republished("recover"), []string{missed})

	f.Stop()
	skipped := p.InsertEvent("skipped", "1")
	p.AdvanceSlot()
	p.StartStreaming("--recover=false")
	p.WaitVerdict("missing", e2e.ExitOperator)
	p.Runbook("guides/troubleshooting", "Events are missing").Rest()
	e2e.ExpectIDs(t, p.Republished("recover"), []string{missed, skipped})

	p.Runbook("guides/troubleshooting", "A consumer needs events again").Rest()
	e2e.ExpectIDs(t, p.Republished("replay"), ids)

	// The forwarder's login also suffices to refill a stream.
	p.RecreateStream(func(*jetstream.StreamConfig) {})
	p.WaitVerdict("stream-recreated", e2e.ExitOperator)
	p.Runbook("guides/troubleshooting", "The stream was recreated").Rest()
	p.Succeed("verify")
}

func TestRunbookForSetupByADBAWorks(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewProductionServers(t, testenv.CopyPostgres(t, nil))

	dba := p.Runbook("reference/configuration", "Setup by a DBA")
	dba.Blocks[0].Code = "cd " + t.TempDir() + "\n" + dba.Blocks[0].Code
	dba.Next()

	p.StartStreaming()
	p.Insert("a", 3)
	p.ExpectAll()
}
