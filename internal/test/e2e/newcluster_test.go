package e2e

import (
	"slices"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/admin/setup"
	"github.com/outbox-cdc/outbox-cdc/internal/definition"
	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/store/catalog"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// moveToNewCluster restores a dump of the database in another cluster, and makes the outbox use that.
func (o *outbox) moveToNewCluster() {
	o.tb.Helper()

	target := testenv.NewPostgres(o.tb, devstack.PostgresOptions{})
	dump := target.Command(o.tb.Context(), "pg_dump").Path
	command(o.tb, "bash", "-c", `"$0" "$1" | psql -X "$2"`, dump, o.databaseURL, target.URL("postgres"))

	o.databaseURL = target.URL("postgres")
	o.bypassProxies()
}

// upgradeAndDeliver moves to a new cluster, and delivers n events from it.
func (o *outbox) upgradeAndDeliver(aggregate string, n int) {
	o.tb.Helper()

	o.moveToNewCluster()

	f := o.startStreaming("--accept-new-cluster")
	o.insert(aggregate, n)
	o.deliverAll()
	f.stop()
}

func TestRefillAfterUpgradesIsInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("first", 3)
	o.upgradeAndDeliver("second", 3)
	o.upgradeAndDeliver("third", 3)

	o.succeed("replay", "--event-id", o.rows()[0])
	o.deliverAndStop("fourth", 1)
	want := o.publishedIDs()

	o.recreateStream(func(*jetstream.StreamConfig) {})
	o.succeed("recover")
	o.startStreaming()
	o.deliverAll()

	expectIDs(t, o.publishedIDs(), want)
	o.succeed("verify")
}

func TestRollbackAcrossAnUpgradeIsInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t)
	o := newOutbox(t, server.URL())
	o.deliverAndStop("kept", 3)
	snapshot := testenv.SnapshotStores(t, server)

	o.deliverAndStop("first", 3)
	o.upgradeAndDeliver("second", 3)

	snapshot.PowerFailure()
	o.insert("new", 3)
	o.startStreaming("--accept-new-cluster")
	o.deliverAll()

	expectIDs(t, o.publishedIDs(), o.rows())
	o.succeed("verify")
}

// Logical replication leaves the sequences at their start, and copies the other cluster's transaction IDs.
func TestUpgradeNeedsNoSequencesOfTheStateSchema(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))

	// Failed inserts could otherwise use up the few IDs that are taken.
	o.exec(
		"ALTER TABLE outbox_cdc.outbox_receipt ALTER id RESTART WITH 1000",
		"ALTER TABLE outbox_cdc.outbox_dead_letter ALTER id RESTART WITH 1000")

	o.insertEvent("poison", "1", "elsewhere")
	o.deliverAndStop("first", 3)
	o.deliverAndStop("second", 3)

	o.moveToNewCluster()
	o.exec(
		"UPDATE outbox_cdc.outbox_receipt SET stored_by = '4000000000'",
		"ALTER TABLE outbox_cdc.outbox_receipt ALTER id RESTART",
		"ALTER TABLE outbox_cdc.outbox_dead_letter ALTER id RESTART")

	described := definition.Outbox{Table: decode.TableName{Schema: "public", Name: "outbox"}, StateSchema: "outbox_cdc"}
	o.exec(setup.RoleSQL(described, catalog.Server{Database: "postgres"})...)
	o.forwarderDatabaseURL = testenv.WithUser(t, o.databaseURL, "outbox_cdc", "unused")

	o.insert("upgraded", 3)
	o.startStreaming("--accept-new-cluster")
	o.insertEvent("poison", "2", "elsewhere")
	o.deliverAllButDeadLetters()

	expectIDs(t, o.publishedIDs(), slices.Concat(o.idsOf("first"), o.idsOf("second"), o.idsOf("upgraded")))
	o.expectValue("2", "SELECT count(*) FILTER (WHERE id >= 1000) FROM outbox_cdc.outbox_dead_letter")
	o.expectValue("true", `
		SELECT (array_agg(id ORDER BY number) = array_agg(id ORDER BY id))::text
		FROM outbox_cdc.outbox_receipt
		WHERE number IS NOT NULL`)

	for _, aggregate := range []string{"order/first", "order/upgraded"} {
		o.expectStates([]string{"delivered", "delivered", "delivered"}, "--aggregate", aggregate)
	}
}
