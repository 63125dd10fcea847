package failover

import (
	"slices"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// moveToNewCluster restores a dump of the database in another cluster, and makes the outbox use that.
func moveToNewCluster(o *e2e.Outbox) {
	o.TB.Helper()

	target := testenv.NewPostgres(o.TB, devstack.PostgresOptions{})
	dump := target.Command(o.TB.Context(), "pg_dump").Path
	e2e.Command(o.TB, "bash", "-c", `"$0" "$1" | psql -X "$2"`, dump, o.DatabaseURL, target.URL("postgres"))

	o.DatabaseURL = target.URL("postgres")
	o.BypassProxies()
}

// upgradeAndDeliver moves to a new cluster, and delivers n events from it.
func upgradeAndDeliver(o *e2e.Outbox, aggregate string, n int) {
	o.TB.Helper()

	moveToNewCluster(o)

	f := o.StartStreaming("--accept-new-cluster")
	o.Insert(aggregate, n)
	o.DeliverAll()
	f.Stop()
}

func TestRefillAfterUpgradesIsInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("first", 3)
	upgradeAndDeliver(o, "second", 3)
	upgradeAndDeliver(o, "third", 3)

	o.Succeed("replay", "--event-id", o.Rows()[0])
	o.DeliverAndStop("fourth", 1)
	want := o.PublishedIDs()

	o.RecreateStream(func(*jetstream.StreamConfig) {})
	o.Succeed("recover")
	o.StartStreaming()
	o.DeliverAll()

	e2e.ExpectIDs(t, o.PublishedIDs(), want)
	o.Succeed("verify")
}

func TestRollbackAcrossAnUpgradeIsInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t)
	o := e2e.NewOutbox(t, server.URL())
	o.DeliverAndStop("kept", 3)
	snapshot := testenv.SnapshotStores(t, server)

	o.DeliverAndStop("first", 3)
	upgradeAndDeliver(o, "second", 3)

	snapshot.PowerFailure()
	o.Insert("new", 3)
	o.StartStreaming("--accept-new-cluster")
	o.DeliverAll()

	e2e.ExpectIDs(t, o.PublishedIDs(), o.Rows())
	o.Succeed("verify")
}

// Logical replication leaves the sequences at their start, and copies the other cluster's transaction IDs.
func TestUpgradeNeedsNoSequencesOfTheStateSchema(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))

	// Failed inserts could otherwise use up the few IDs that are taken.
	o.Exec(
		"ALTER TABLE outbox_cdc.outbox_receipt ALTER id RESTART WITH 1000",
		"ALTER TABLE outbox_cdc.outbox_dead_letter ALTER id RESTART WITH 1000")

	o.InsertEvent("poison", "1", "elsewhere")
	o.DeliverAndStop("first", 3)
	o.DeliverAndStop("second", 3)

	moveToNewCluster(o)
	o.Exec(
		"UPDATE outbox_cdc.outbox_receipt SET stored_by = '4000000000'",
		"ALTER TABLE outbox_cdc.outbox_receipt ALTER id RESTART",
		"ALTER TABLE outbox_cdc.outbox_dead_letter ALTER id RESTART")

	described := definition.Outbox{Table: decode.TableName{Schema: "public", Name: "outbox"}, StateSchema: "outbox_cdc"}
	o.Exec(setup.RoleSQL(described, catalog.Server{Database: "postgres"})...)
	o.ForwarderDatabaseURL = testenv.WithUser(t, o.DatabaseURL, "outbox_cdc", "unused")

	o.Insert("upgraded", 3)
	o.StartStreaming("--accept-new-cluster")
	o.InsertEvent("poison", "2", "elsewhere")
	o.DeliverAllButDeadLetters()

	e2e.ExpectIDs(t, o.PublishedIDs(), slices.Concat(o.IDsOf("first"), o.IDsOf("second"), o.IDsOf("upgraded")))
	o.ExpectValue("2", "SELECT count(*) FILTER (WHERE id >= 1000) FROM outbox_cdc.outbox_dead_letter")
	o.ExpectValue("true", `
		SELECT (array_agg(id ORDER BY number) = array_agg(id ORDER BY id))::text
		FROM outbox_cdc.outbox_receipt
		WHERE number IS NOT NULL`)

	for _, aggregate := range []string{"order/first", "order/upgraded"} {
		o.ExpectStates([]string{"delivered", "delivered", "delivered"}, "--aggregate", aggregate)
	}
}
