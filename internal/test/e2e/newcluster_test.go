package e2e

import (
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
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
