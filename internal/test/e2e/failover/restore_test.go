package failover

import (
	"regexp"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// expectOlderCopyRefused checks that nothing but recover works on the database, or writes to its ledger.
func expectOlderCopyRefused(o *e2e.Outbox) {
	o.TB.Helper()

	ledger := o.Value(e2e.LedgerSQL)
	o.Start().ExpectFailed("older copy", "outbox-cdc recover")

	for _, command := range [][]string{
		{"wait"},
		{"verify"},
		{"show", "--aggregate", "order/new"},
		{"prune", "--retention", "1s"},
		{"replay", "--aggregate", "order/kept", "--yes"},
		{"accept"},
		{"accept", "0123abcd"},
	} {
		e2e.ExpectError(o.TB, o.Run(command...), e2e.ExitOperator, "older copy", "outbox-cdc recover")
	}

	e2e.ExpectError(o.TB, o.Run("status"), e2e.ExitOperator, ".", "outbox-cdc recover")

	// Without a slot, status says only that. These two must tell the operator what recover would accept.
	e2e.ExpectError(o.TB, o.Run("check"), e2e.ExitOperator, "older copy", "outbox-cdc recover")

	dryRun := o.Run("recover", "--dry-run")
	dryRun.WaitExit(e2e.ExitOK, testenv.Timeout)
	e2e.ExpectContains(o.TB, dryRun.Stderr(), "older copy")

	if got := o.Value(e2e.LedgerSQL); got != ledger {
		o.TB.Fatalf("the ledger has changed from %q to %q", ledger, got)
	}
}

// copyAsTemplate copies the database, and returns the function that puts the copy in its place.
func copyAsTemplate(o *e2e.Outbox, server *testenv.Cluster) (restore func()) {
	name := o.Value("SELECT current_database()::text")
	testenv.Exec(o.TB, server.URL("postgres"), "CREATE DATABASE backup TEMPLATE "+name)

	return func() {
		testenv.Exec(o.TB, server.URL("postgres"), "DROP DATABASE "+name, "ALTER DATABASE backup RENAME TO "+name)
	}
}

// snapshotDisk copies the data directory after a shutdown, and returns the function that restores it.
func snapshotDisk(o *e2e.Outbox, server *testenv.Cluster, mode devstack.StopMode) (restore func()) {
	data := server.DataDir()

	e2e.StopServer(o.TB, server, mode)
	e2e.Command(o.TB, "cp", "-a", data, data+".older")
	e2e.StartServer(o.TB, server)

	return func() {
		e2e.StopServer(o.TB, server, devstack.StopFast)
		e2e.Command(o.TB, "rm", "-rf", data)
		e2e.Command(o.TB, "mv", data+".older", data)
		e2e.StartServer(o.TB, server)
	}
}

func TestStoredPositionBeyondTheWALIsRefused(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// A position consists of the timeline, the LSN and an ordinal, in 4, 8 and 8 bytes.
	const raiseMarkSQL = `
		UPDATE outbox_cdc.outbox_receipt
		SET last_position = overlay(last_position PLACING int8send((pg_current_wal_lsn() - '0/0')::bigint + 20000000) FROM 5)
		WHERE number = (SELECT max(number) FROM outbox_cdc.outbox_receipt)`

	o := e2e.NewOutboxOn(t, testenv.CopyPostgres(t, nil), testenv.SharedNATS(t))
	o.DeliverAndStop("kept", 3)
	o.Exec(raiseMarkSQL)
	o.Insert("new", 2)

	expectOlderCopyRefused(o)
	o.ExpectRecover(e2e.Recovered{Queued: 2})

	o.StartStreaming()
	o.Insert("later", 2)
	o.ExpectAll()
}

func TestRecoverIsTheWayPastAnOlderCopy(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	dump := func(o *e2e.Outbox, server *testenv.Cluster) func() {
		return e2e.DumpInPlace(o, server, "--clean", "--if-exists")
	}
	snapshot := func(o *e2e.Outbox, server *testenv.Cluster) func() { return snapshotDisk(o, server, devstack.StopFast) }
	crashSnapshot := func(o *e2e.Outbox, server *testenv.Cluster) func() {
		return snapshotDisk(o, server, devstack.StopImmediate)
	}

	serial := []func(*e2e.Outbox){e2e.WithTable(e2e.CreateSerialTableSQL)}

	for name, test := range map[string]struct {
		backUp  func(*e2e.Outbox, *testenv.Cluster) (restore func())
		options []func(*e2e.Outbox)

		// walSegments are written after the restore. With 4, the WAL has passed the stream's position.
		walSegments int

		// isBacklog leaves the events after the backup in the slot.
		isBacklog bool

		// recreatesSlot does what Patroni does with a permanent slot.
		recreatesSlot bool
	}{
		"dump":                      {backUp: dump, options: serial},
		"dump with UUIDs":           {backUp: dump},
		"dump with a backlog":       {backUp: dump, options: serial, isBacklog: true},
		"template":                  {backUp: copyAsTemplate, options: serial},
		"snapshot":                  {backUp: snapshot, options: serial},
		"snapshot with more WAL":    {backUp: snapshot, options: serial, walSegments: 4},
		"snapshot with a new slot":  {backUp: snapshot, options: serial, walSegments: 4, recreatesSlot: true},
		"snapshot with UUIDs":       {backUp: snapshot, walSegments: 4},
		"snapshot of a live server": {backUp: crashSnapshot, options: serial, walSegments: 4},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			server := testenv.CopyPostgres(t, nil)
			o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t), test.options...)
			o.DeliverAndStop("kept", 3)

			restore := test.backUp(o, server)
			o.AdvanceWALSegments(1)

			if test.isBacklog {
				o.Insert("destroyed", 60)
			} else {
				o.DeliverAndStop("destroyed", 60)
			}

			published := o.PublishedIDs()

			restore()
			o.Insert("new", 5)
			o.AdvanceWALSegments(test.walSegments)

			if test.recreatesSlot {
				o.DropSlot()
				o.Query("SELECT pg_create_logical_replication_slot($1, 'pgoutput')::text", o.Slot)
			}

			expectOlderCopyRefused(o)
			o.ExpectRecover(e2e.Recovered{Queued: 5})

			// The events that were published after the backup have lost their transactions.
			if !test.isBacklog {
				o.WaitVerdict("incident", e2e.ExitOperator)
				o.ExpectStates([]string{"orphaned"}, "--event-id", published[len(published)-1])
				o.Accept("orphaned")
			}

			// The forwarder has exited, and its refusal must not outlast the cause.
			o.WaitVerdict("no-forwarder", 1)

			o.StartStreaming()
			o.Insert("later", 2)
			o.DeliverAll()

			e2e.ExpectIDs(t, o.PublishedIDs(), slices.Concat(published, o.IDsOf("new"), o.IDsOf("later")))
			o.ExpectIncreasingPositions(o.Published())

			// The messages without rows are not blamed on the application, now or at the next interruption.
			o.WaitVerdict("delivering", e2e.ExitOK)

			check := o.Run("check", "--json")
			check.WaitExit(e2e.ExitOK, testenv.Timeout)
			e2e.ExpectNoOutput(t, check, regexp.MustCompile("table-rows-deleted"))
		})
	}
}

// Neither the tables nor the server change, so only the receipts themselves show the restore.
func TestRestoredDataDeliversReissuedIDs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const truncateSQL = `
		TRUNCATE outbox, outbox_cdc.outbox_receipt, outbox_cdc.outbox_request, outbox_cdc.outbox_source,
		         outbox_cdc.outbox_definition, outbox_cdc.outbox_migration`

	server := testenv.Postgres(t)
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	o.DeliverAndStop("kept", 3)

	restore := e2e.DumpInPlace(o, server, "--data-only")
	o.DeliverAndStop("destroyed", 10)
	published := o.PublishedIDs()

	o.DropSlot()
	o.Exec(truncateSQL)
	restore()
	o.Insert("new", 5)

	o.StartStreaming()
	o.DeliverAll()
	e2e.ExpectIDs(t, o.PublishedIDs(), slices.Concat(published, o.IDsOf("new")))
}

func TestUpgradeWithSerialIDsRaisesNoGap(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	original := testenv.Postgres(t)
	o := e2e.NewOutboxOn(t, original, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	o.DeliverAndStop("before", 3)

	upgraded := testenv.NewPostgres(t, devstack.PostgresOptions{}).URL("postgres")
	e2e.Command(t, "bash", "-c", `"$0" "$1" | psql -X "$2"`, original.Command(t.Context(), "pg_dump").Path, o.DatabaseURL, upgraded)

	o.DatabaseURL = upgraded
	o.BypassProxies()
	o.Insert("after", 2)

	o.StartStreaming("--accept-new-cluster")
	o.DeliverAll()
	o.ExpectSerialIDs(1, 2, 3, 4, 5)
	o.WaitVerdict("delivering", e2e.ExitOK)
}

func TestCopyFarBehindNeedsANewTimeline(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
	restore := snapshotDisk(o, server, devstack.StopFast)

	// This skips 8 GiB of WAL without writing it.
	o.DropSlot()
	e2e.StopServer(t, server, devstack.StopFast)

	if out, err := server.Command(t.Context(), "pg_resetwal", "-l", "000000010000000200000000", server.DataDir()).CombinedOutput(); err != nil {
		t.Fatalf("pg_resetwal: %v: %s", err, out)
	}

	e2e.StartServer(t, server)
	o.DeliverAndStop("destroyed", 3)

	restore()
	e2e.ExpectError(t, o.Run("recover"), e2e.ExitOperator, "older copy", "begin a new timeline")
	o.ExpectValue("1", "SELECT count(*)::text FROM pg_replication_slots")
}

func TestDumpFromBeforeAnUpgradeIsOlder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	original := testenv.Postgres(t)
	o := e2e.NewOutboxOn(t, original, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	o.DeliverAndStop("kept", 3)

	restore := e2e.DumpInPlace(o, original, "--clean", "--if-exists")

	o.DatabaseURL = testenv.NewPostgres(t, devstack.PostgresOptions{}).URL("postgres")
	o.BypassProxies()
	restore()

	f := o.StartStreaming("--accept-new-cluster")
	o.Insert("destroyed", 2)
	o.DeliverAll()
	f.Stop()

	o.DropSlot()
	restore()
	o.Insert("new", 3)

	o.Start("--accept-new-cluster").ExpectFailed("older copy", "outbox-cdc recover")
	o.ExpectRecover(e2e.Recovered{Queued: 3})

	o.StartStreaming("--accept-new-cluster")
	o.ExpectSerialIDs(1, 2, 3, 4, 5, 4, 5, 6)
}

// Without a slot, nothing shows that this is an older copy.
func TestRestoreIsNotTakenForDeletedRows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
	o.DeliverAndStop("kept", 3)

	restore := snapshotDisk(o, server, devstack.StopFast)
	o.DeliverAndStop("destroyed", 3)

	restore()
	o.AdvanceWALSegments(2)

	for _, aggregate := range []string{"first", "second"} {
		o.DropSlot()
		o.DeliverAndStop(aggregate, 1)
	}

	o.StartStreaming()
	o.WaitVerdict("delivering", e2e.ExitOK)
}

func TestRowsDeletedFromAnOlderCopyAreReported(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
	o.DeliverAndStop("kept", 3)

	restore := snapshotDisk(o, server, devstack.StopFast)
	o.AdvanceWALSegments(1)
	o.DeliverAndStop("destroyed", 3)

	restore()
	o.Insert("lost", 2)
	o.Exec("DELETE FROM " + o.Table)

	o.Run("recover").WaitLine("events may be lost", testenv.Timeout)

	o.StartStreaming()
	o.WaitVerdict("incident", e2e.ExitOperator)
}

// The backup has the queue of a refill, but not its receipts. A missing row does not make such a message an orphan.
func TestRefilledEventIsNoOrphanOfARestore(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
	o.DeliverAndStop("refilled", 2)
	o.RecreateStream(e2e.ShortWindow)
	o.Succeed("recover")

	restore := snapshotDisk(o, server, devstack.StopFast)
	o.AdvanceWALSegments(1)
	o.DeliverAndStop("destroyed", 1)
	destroyed := o.IDsOf("destroyed")

	restore()
	o.Exec("DELETE FROM " + o.Table)
	o.Succeed("recover")

	o.ExpectIncident(o.StartStreaming(), "orphaned", destroyed)
}
