package failover

import (
	"path/filepath"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestWrongDatabaseNeverGetsASlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Each case copies the database to another server, without its slot, and returns the copy's URL.
	for name, test := range map[string]struct {
		clone  func(o *e2e.Outbox, from, to *testenv.Cluster) string
		reason string
	}{
		"another cluster": {
			reason: "cluster",
			clone: func(o *e2e.Outbox, from, to *testenv.Cluster) string {
				dump := from.Command(o.TB.Context(), "pg_dump").Path
				e2e.Command(o.TB, "bash", "-c", `"$0" "$1" | psql -X "$2"`, dump, o.DatabaseURL, to.URL("postgres"))

				return to.URL("postgres")
			},
		},
		"older copy": {
			reason: "older copy",
			clone: func(o *e2e.Outbox, from, to *testenv.Cluster) string {
				e2e.BaseBackup(o.TB, from, to)
				e2e.StartServer(o.TB, to)

				return to.URL(testenv.DatabaseName(o.TB, o.DatabaseURL))
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			original := testenv.CopyPostgres(t, nil)
			o := e2e.NewOutboxOn(t, original, testenv.SharedNATS(t))
			o.DeliverAndStop("copied", 3)

			copyURL := test.clone(o, original, testenv.NewPostgres(t, devstack.PostgresOptions{}))

			// The stream receives events at LSNs that the copy has not reached.
			o.AdvanceWALSegments(2)
			o.DeliverAndStop("newer", 3)
			delivered := o.Rows()

			o.DatabaseURL = copyURL
			o.BypassProxies()
			o.Insert("in the copy", 2)

			for _, flags := range [][]string{nil, {"--setup"}} {
				o.Start(flags...).ExpectFailed(test.reason, "")

				if slots := o.Query("SELECT slot_name::text FROM pg_replication_slots"); len(slots) > 0 {
					t.Fatalf("start %v has created the slots %v", flags, slots)
				}
			}

			o.ExpectStored(delivered...)
		})
	}
}

// Each case replaces the database with one that is behind the stream, and whose WAL is not.
func TestRestoredDatabaseDeliversReissuedIDs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	fromDump := func(sameCluster bool) func(o *e2e.Outbox, original *testenv.Cluster) func() string {
		return func(o *e2e.Outbox, original *testenv.Cluster) func() string {
			dump := filepath.Join(o.TB.TempDir(), "dump.sql")
			e2e.Command(o.TB, original.Command(o.TB.Context(), "pg_dump").Path, "--file", dump, o.DatabaseURL)

			return func() string {
				target := original
				if !sameCluster {
					target = testenv.NewPostgres(o.TB, devstack.PostgresOptions{})
				}

				o.DropSlot()
				e2e.Command(o.TB, "psql", "-X", target.URL("postgres"), "-c", "CREATE DATABASE restored")
				e2e.Command(o.TB, "psql", "-X", target.URL("restored"), "-f", dump)

				return target.URL("restored")
			}
		}
	}

	for name, test := range map[string]struct {
		// backUp returns the function that restores the backup, and returns its URL.
		backUp func(o *e2e.Outbox, original *testenv.Cluster) func() string
		reason string
	}{
		"dump":                    {backUp: fromDump(true), reason: "older copy"},
		"dump in another cluster": {backUp: fromDump(false), reason: "cluster"},
		"base backup": {
			reason: "older copy",
			backUp: func(o *e2e.Outbox, original *testenv.Cluster) func() string {
				restored := testenv.CopyPostgres(o.TB, nil)
				e2e.BaseBackup(o.TB, original, restored)

				return func() string {
					e2e.StartServer(o.TB, restored)

					return restored.URL(testenv.DatabaseName(o.TB, o.DatabaseURL))
				}
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			original := testenv.CopyPostgres(t, nil)
			o := e2e.NewOutboxOn(t, original, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
			o.DeliverAndStop("kept", 3)

			restore := test.backUp(o, original)

			o.AdvanceWALSegments(1)
			o.DeliverAndStop("destroyed", 60)
			published := o.PublishedIDs()

			o.DatabaseURL = restore()
			o.BypassProxies()
			o.Insert("new", 5)
			o.AdvanceWALSegments(4)

			o.Start().ExpectFailed(test.reason, "")
			o.Succeed("recover")
			o.StartStreaming("--accept-new-cluster")
			o.DeliverAll()

			e2e.ExpectIDs(t, o.PublishedIDs(), slices.Concat(published, o.IDsOf("new")))
		})
	}
}

func TestEarlierInstallationHidesNoBackfill(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	o.DeliverAndStop("earlier", 5)
	published := o.PublishedIDs()

	// The slot and the stream remain.
	o.Exec("TRUNCATE outbox, outbox_cdc.outbox_receipt, outbox_cdc.outbox_source RESTART IDENTITY")
	e2e.SkipByAdvancingSlot(o)

	o.Succeed("setup", "--backfill", "all")
	o.StartStreaming()
	o.DeliverAll()

	e2e.ExpectIDs(t, o.PublishedIDs(), slices.Concat(published, o.IDsOf("skipped")))
}
