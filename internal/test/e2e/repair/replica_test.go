package repair

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestPruneTrustsOnlyTheLeadingReplica(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// A block has 8 MB.
	const events, payloadBytes, survivingBytes = 150, 60_000, 5 << 20

	// A consumer would read a random replica in each attempt.
	const attempts = 4

	c := e2e.NewNATSCluster(t, e2e.ShortWindow)
	makeLeader(c, "n1")
	c.StartStreaming()
	c.InsertPaddedTx("large", events, payloadBytes)
	c.DeliverAll()

	c.Servers["n1"].Kill()
	c.Servers["n1"].TruncateFirstBlock(c.Stream, survivingBytes)
	c.Insert("later", 5)
	c.DeliverAll()
	c.Servers["n1"].Start()
	makeLeader(c, "n1")

	missing := events + 5 - int(c.OpenStream().CachedInfo().State.Msgs)
	if missing == 0 {
		t.Fatal("the leader has all messages")
	}

	for range attempts {
		c.ExpectPrune(e2e.Pruned{Deleted: events + 5 - missing, Kept: missing}, "--dry-run")
	}
}
