package e2e

import (
	"path/filepath"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestWrongDatabaseNeverGetsASlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// Each case copies the database to another server, without its slot, and returns the copy's URL.
	for name, test := range map[string]struct {
		clone  func(o *outbox, from, to *testenv.Cluster) string
		reason string
	}{
		"another cluster": {
			reason: "cluster",
			clone: func(o *outbox, from, to *testenv.Cluster) string {
				dump := from.Command(o.tb.Context(), "pg_dump").Path
				command(o.tb, "bash", "-c", `"$0" "$1" | psql -X "$2"`, dump, o.databaseURL, to.URL("postgres"))

				return to.URL("postgres")
			},
		},
		"older copy": {
			reason: "older copy",
			clone: func(o *outbox, from, to *testenv.Cluster) string {
				baseBackup(o.tb, from, to)
				startServer(o.tb, to)

				return to.URL(testenv.DatabaseName(o.tb, o.databaseURL))
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			original := testenv.CopyPostgres(t, nil)
			o := newOutboxOn(t, original, testenv.SharedNATS(t))
			o.deliverAndStop("copied", 3)

			copyURL := test.clone(o, original, testenv.NewPostgres(t, devstack.PostgresOptions{}))

			// The stream receives events at LSNs that the copy has not reached.
			o.advanceWALSegments(2)
			o.deliverAndStop("newer", 3)
			delivered := o.rows()

			o.databaseURL = copyURL
			o.bypassProxies()
			o.insert("in the copy", 2)

			for _, flags := range [][]string{nil, {"--setup"}} {
				o.start(flags...).expectFailed(test.reason, "")

				if slots := o.query("SELECT slot_name::text FROM pg_replication_slots"); len(slots) > 0 {
					t.Fatalf("start %v has created the slots %v", flags, slots)
				}
			}

			o.expectStored(delivered...)
		})
	}
}

// Each case replaces the database with one that is behind the stream, and whose WAL is not.
func TestRestoredDatabaseDeliversReissuedIDs(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	fromDump := func(sameCluster bool) func(o *outbox, original *testenv.Cluster) func() string {
		return func(o *outbox, original *testenv.Cluster) func() string {
			dump := filepath.Join(o.tb.TempDir(), "dump.sql")
			command(o.tb, original.Command(o.tb.Context(), "pg_dump").Path, "--file", dump, o.databaseURL)

			return func() string {
				target := original
				if !sameCluster {
					target = testenv.NewPostgres(o.tb, devstack.PostgresOptions{})
				}

				o.dropSlot()
				command(o.tb, "psql", "-X", target.URL("postgres"), "-c", "CREATE DATABASE restored")
				command(o.tb, "psql", "-X", target.URL("restored"), "-f", dump)

				return target.URL("restored")
			}
		}
	}

	for name, test := range map[string]struct {
		// backUp returns the function that restores the backup, and returns its URL.
		backUp func(o *outbox, original *testenv.Cluster) func() string
		reason string
	}{
		"dump":                    {backUp: fromDump(true), reason: "older copy"},
		"dump in another cluster": {backUp: fromDump(false), reason: "cluster"},
		"base backup": {
			reason: "older copy",
			backUp: func(o *outbox, original *testenv.Cluster) func() string {
				restored := testenv.CopyPostgres(o.tb, nil)
				baseBackup(o.tb, original, restored)

				return func() string {
					startServer(o.tb, restored)

					return restored.URL(testenv.DatabaseName(o.tb, o.databaseURL))
				}
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			original := testenv.CopyPostgres(t, nil)
			o := newOutboxOn(t, original, testenv.SharedNATS(t), withTable(createSerialTableSQL))
			o.deliverAndStop("kept", 3)

			restore := test.backUp(o, original)

			o.advanceWALSegments(1)
			o.deliverAndStop("destroyed", 60)
			published := o.publishedIDs()

			o.databaseURL = restore()
			o.bypassProxies()
			o.insert("new", 5)
			o.advanceWALSegments(4)

			o.start().expectFailed(test.reason, "")
			o.succeed("recover")
			o.startStreaming("--accept-new-cluster")
			o.deliverAll()

			expectIDs(t, o.publishedIDs(), slices.Concat(published, o.idsOf("new")))
		})
	}
}

func TestEarlierInstallationHidesNoBackfill(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), withTable(createSerialTableSQL))
	o.deliverAndStop("earlier", 5)
	published := o.publishedIDs()

	// The slot and the stream remain.
	o.exec("TRUNCATE outbox, outbox_cdc.outbox_receipt, outbox_cdc.outbox_source RESTART IDENTITY")
	skipByAdvancingSlot(o)

	o.succeed("setup", "--backfill", "all")
	o.startStreaming()
	o.deliverAll()

	expectIDs(t, o.publishedIDs(), slices.Concat(published, o.idsOf("skipped")))
}
