package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestPruneTrustsOnlyTheLeadingReplica(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// A block has 8 MB.
	const events, payloadBytes, survivingBytes = 150, 60_000, 5 << 20

	// A consumer would read a random replica in each attempt.
	const attempts = 4

	c := newNATSCluster(t, shortWindow)
	c.makeLeader("n1")
	c.startStreaming()
	c.insertPaddedTx("large", events, payloadBytes)
	c.deliverAll()

	c.servers["n1"].Kill()
	c.servers["n1"].TruncateFirstBlock(c.stream, survivingBytes)
	c.insert("later", 5)
	c.deliverAll()
	c.servers["n1"].Start()
	c.makeLeader("n1")

	missing := events + 5 - int(c.openStream().CachedInfo().State.Msgs)
	if missing == 0 {
		t.Fatal("the leader has all messages")
	}

	for range attempts {
		c.expectPrune(pruned{Deleted: events + 5 - missing, Kept: missing}, "--dry-run")
	}
}
