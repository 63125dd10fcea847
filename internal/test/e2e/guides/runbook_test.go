package guides

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestRunbooksForASingleServerWork(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewProductionOutbox(t)
	f := o.StartStreaming("--recover=false")

	o.DropSlot()
	o.Insert("lost", 3)
	o.Runbook("guides/troubleshooting", "The slot is lost").Next()
	o.ExpectAll()

	broker := o.Runbook("guides/troubleshooting", "The stream is full")
	o.UpdateStream(e2e.RejectAfter(3))
	o.Insert("full", 3)
	f.WaitLine("the stream is full.*nats stream edit OUTBOX", testenv.Timeout)
	o.UpdateStream(e2e.RejectAfter(-1))
	broker.Next()
	o.ExpectAll()

	f.Stop()
	o.Insert("disk", 3)
	o.Runbook("guides/troubleshooting", "The slot retains WAL").Rest()
	o.Runbook("guides/troubleshooting", "The disk is almost full").Rest()
	o.StartStreaming()
	o.ExpectAll()

	poison := o.Runbook("guides/troubleshooting", "An event could not be published")
	o.ExpectDeadLetters(o.InsertEvent("a", "1", "returns.eu"), o.InsertEvent("b", "2", "not valid"))
	poison.Next()
	o.ReplaceForwarderSubjects(e2e.ForwarderSubjects + `, "returns.>"`)
	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.Subjects = append(cfg.Subjects, "returns.>") })
	poison.Rest()
	o.WaitConfirmed()
	if got := o.Republished("retry"); len(got) != 1 {
		t.Errorf("retried %v, want one event", got)
	}
}

func TestRunbookDeliversOversizedEventsInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewProductionOutbox(t)
	p.StartStreaming()

	insertAttachment := func(size int) string {
		return p.InsertEvent("42", fmt.Sprintf(`{"attachment": %q}`, strings.Repeat("x", size)))
	}

	// A higher limit is enough for the first of the two large events. The second has to shrink.
	p.InsertEvent("42", "1")
	insertAttachment(2 << 20)
	largest := insertAttachment(9 << 20)
	p.InsertEvent("42", "2")
	p.Run("wait").WaitExit(e2e.ExitOperator, testenv.Timeout)

	oversized := p.Runbook("guides/troubleshooting", "An event is too large")
	p.NATS.Reload(p.NATSConfig + oversized.NextNATSConfig())
	oversized.Rest("EVENT_ID=" + largest)

	e2e.ExpectIDs(t, p.PublishedIDs(), p.Rows())
}

func TestRunbookErasesAnEvent(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewProductionOutbox(t)
	o.StartStreaming()
	o.Insert("before", 2)

	// A retried dead letter leaves a copy of its payload.
	erased := o.InsertEvent("erased", `"private"`, "not valid")
	o.ExpectDeadLetters(erased)
	o.Exec("UPDATE outbox SET topic = NULL")
	o.Succeed("dead-letter", "retry", "--all")
	o.Insert("after", 2)
	o.DeliverAll()

	erasure := o.Runbook("guides/delete-old-events", "Erase an event")
	erasure.Next("EVENT_ID=" + erased)
	sequence := o.ExpectStates([]string{"delivered"}, "--event-id", erased)[0].Sequence

	erasure.Next("EVENT_ID=" + erased)
	erasure.NextNATS(fmt.Sprint("SEQUENCE=", sequence))

	o.DeliverAll()
	o.WaitVerdict("delivering", e2e.ExitOK)
	o.Succeed("verify")
	o.ExpectRecover(e2e.Recovered{})
	o.ExpectAll()
	o.ExpectValue("0", "SELECT count(*)::text FROM "+e2e.DeadLetterTable)

	// An erasure is no sign that the application deletes its rows.
	check := o.Run("check", "--json")
	check.WaitExit(e2e.ExitOK, testenv.Timeout)
	e2e.ExpectNoOutput(t, check, regexp.MustCompile("table-rows-deleted"))
}

// newProductionPair returns a primary and a standby server that have the documented roles.
func newProductionPair(t *testing.T) *e2e.Pair {
	t.Helper()

	p := e2e.NewPairWith(t, func(primary *testenv.Cluster) *e2e.Outbox {
		servers := e2e.NewProductionServers(t, primary)
		servers.Install()

		return servers.Outbox
	})
	p.LogInAsForwarder()

	return p
}

func TestRunbookForASynchronousFailoverEndsGreen(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := newProductionPair(t)
	p.Exec("ALTER ROLE CURRENT_USER SET synchronous_commit = local")

	// Both servers have the setting, so the new primary waits for a standby server that it does not have.
	for _, server := range []*testenv.Cluster{p.Primary, p.Standby} {
		testenv.Exec(t, server.URL("postgres"), "ALTER SYSTEM SET synchronous_standby_names = '*'")
		server.Reload(t)
	}

	p.StartStreaming()
	p.StartStandby()
	p.Insert("before", 3)
	p.ExpectAll()
	p.WaitStandby()

	e2e.StopServer(t, p.Primary, devstack.StopImmediate)
	p.Promote()
	p.Insert("after", 3)
	p.WaitVerdict("waiting-for-standby", e2e.ExitFailed)

	p.Runbook("guides/troubleshooting", "Events wait for a standby server").Rest()
	p.Runbook("guides/troubleshooting", "The primary has changed").Rest()
	p.ExpectAll()
}

func TestRunbooksForPromotionsWork(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := newProductionPair(t)
	p.StartStreaming()
	p.Insert("first", 3)
	p.WaitStandby()

	planned := p.Runbook("guides/high-availability", "Switch over to the standby")
	standbyURL := "STANDBY_URL=" + p.Standby.URL("postgres")
	planned.Next(standbyURL)
	e2e.StopServer(t, p.Primary, devstack.StopFast)
	planned.Next(standbyURL)
	p.Runbook("guides/troubleshooting", "The primary has changed").Rest()

	p.Primary, p.Standby = p.Standby, p.Primary
	p.Follow()
	p.Insert("second", 3)
	p.WaitStandby()

	e2e.StopServer(t, p.Primary, devstack.StopImmediate)
	p.Promote()
	p.Insert("third", 3)
	p.Runbook("guides/troubleshooting", "The primary has changed").Next()
	p.ExpectAll()
}

func TestRunbookRecoversAfterARestore(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewProductionOutbox(t)
	server := o.Postgres
	o.Insert("in the backup", 3)
	backup := testenv.CopyPostgres(t, nil)
	e2e.BaseBackup(t, server, backup)

	// The stream receives events at LSNs that the restored server has not reached.
	f := o.StartStreaming("--recover=false")
	o.AdvanceWALSegments(1)
	o.Insert("after the backup", 3)
	o.ExpectAll()
	before := o.Rows()

	e2e.StopServer(t, server, devstack.StopImmediate)
	e2e.Command(t, "rm", "-rf", server.DataDir())
	e2e.Command(t, "mv", backup.DataDir(), server.DataDir())
	e2e.StartInRecovery(t, server, "")

	restore := o.Runbook("guides/troubleshooting", "The database was restored from a backup")
	restore.Next()
	o.Insert("restored", 3)
	f.WaitLine(`"hint":"outbox-cdc recover.*"state":"failed"`, testenv.Timeout)
	restore.Next()
	o.Runbook("guides/troubleshooting", "Events are lost or orphaned").Rest("DAMAGE_ID=" + o.DamageOf("orphaned").ID)
	o.ExpectStored(append(before, o.Rows()[3:]...)...)
}

func TestRunbooksForCloneAndUpgradeWork(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewProductionOutbox(t)
	server := o.Postgres
	f := o.StartStreaming()
	o.Insert("production", 3)

	staging := e2e.NewProductionServers(t, testenv.CopyPostgres(t, nil))
	staging.RenameStream("STAGING")
	e2e.BaseBackup(t, server, staging.Postgres)
	e2e.StartServer(t, staging.Postgres)

	cloning := staging.Runbook("guides/change-an-outbox", "Clone to staging")
	cloning.Next()
	cloning.Next()
	staging.GrantAsDocumented()
	cloning.Begin().WaitLine("streaming", testenv.Timeout)
	staging.ExpectStored(staging.InsertEvent("staging", "1"))

	o.Runbook("guides/upgrade", "Upgrade outbox-cdc").Rest()

	upgrade := o.Runbook("guides/upgrade", "Upgrade PostgreSQL with pg_upgrade or a dump")
	upgrade.Next()
	f.Stop()

	// A dump and restore produces a cluster with a new system identifier and no slot.
	newURL := e2e.PrepareProductionPostgres(t, testenv.NewPostgres(t, devstack.PostgresOptions{}))
	e2e.Command(t, "bash", "-c", `"$0" "$1" | psql -X "$2"`, server.Command(t.Context(), "pg_dump").Path, o.DatabaseURL, newURL)
	o.DatabaseURL = newURL

	o.Insert("upgraded", 3)
	upgrade.Begin()
	o.ExpectAll()
}

func TestRecipeForPartitionsWorks(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewProductionServers(t, testenv.CopyPostgres(t, nil))
	recipe := o.Runbook("guides/delete-old-events", "Partition the table")
	recipe.Next()
	recipe.Next()
	o.Install()

	o.StartStreaming()
	o.Exec(e2e.AsOwnerSQL,
		"CREATE TABLE ended PARTITION OF outbox FOR VALUES FROM ('2020-01-01') TO ('2020-01-02')",
		"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, occurred_at) VALUES ('a', '1', 'x', '2020-01-01')")
	o.Insert("today", 3)
	o.ExpectAll()
	o.WaitConfirmed()

	// Recently delivered rows are kept, so the receipts are backdated.
	o.Exec("UPDATE outbox_cdc.outbox_receipt SET stored_at = now() - interval '8 days'")
	recipe.Next()
	o.ExpectValue("3 rows, t", "SELECT format('%s rows, %s', count(*), to_regclass('ended') IS NULL) FROM outbox")
}

func TestFourShardsKeepEachAggregateInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const appendVersions = `
		DO $$ BEGIN
			FOR v IN %d..%d LOOP
				PERFORM outbox_append('order', a::text, 'changed', '{}', v) FROM generate_series(1, 40) a;
				COMMIT;
			END LOOP;
		END $$`

	// Each permission that names the stream is repeated for each shard.
	_, users := e2e.DocumentedNATSConfig(t)
	users = regexp.MustCompile(`("\S+\.OUTBOX)(\S*")`).ReplaceAllString(users, "${1}_0$2, ${1}_1$2, ${1}_2$2, ${1}_3$2")

	// The cluster's own readiness probe connects without credentials.
	o := &e2e.Outbox{TB: t, NATSURL: e2e.ClusterURL(t, "", 3, users+"no_auth_user: admin"), Table: "public.outbox"}
	o.DatabaseURL = e2e.PrepareProductionPostgres(t, testenv.CopyPostgres(t, nil))
	o.LogInAsForwarder()

	recipe := o.Runbook("guides/scale", "Shard the outbox")
	recipe.Next()

	first := *o
	first.Slot = "outbox_0"
	first.GrantAsDocumented()

	// The remaining block is run once per shard.
	remaining := recipe.Blocks
	shards := []e2e.Outbox{*o, *o, *o, *o}
	for n := range shards {
		shards[n].Slot = fmt.Sprint("outbox_", n)
		shards[n].Stream = fmt.Sprint("OUTBOX_", n)

		recipe.Blocks = remaining
		recipe.Begin(fmt.Sprint("n=", n)).WaitLine("streaming", testenv.Timeout)
	}

	// One shard loses its slot halfway through.
	o.Exec(fmt.Sprintf(appendVersions, 1, 20))
	shards[3].WaitConfirmed()
	shards[3].DropSlot()
	o.Exec(fmt.Sprintf(appendVersions, 21, 40))

	var all []testenv.Message
	for _, shard := range shards {
		shard.WaitConfirmed()
		if report := e2e.DocumentOf[e2e.Verification](&shard, e2e.ExitOK, "verify"); report.InStream == 0 {
			t.Errorf("shard %s has no events", shard.Slot)
		}
		if findings := shard.ExpectBare("check", "--slot", shard.Slot); strings.Contains(findings, "ALTER PUBLICATION") {
			t.Errorf("check suggests removing the row filter:\n%s", findings)
		}

		all = append(all, shard.Published()...)
	}
	o.ExpectEachRowInOrder(all)

	// A shard prunes only its own rows.
	shards[0].Prune(0)
	otherRows := len(all) - len(shards[0].Published())
	o.ExpectValue(fmt.Sprint(otherRows), "SELECT count(*)::text FROM outbox")
}
