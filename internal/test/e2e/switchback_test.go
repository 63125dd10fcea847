package e2e

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// The rows are scheduled on the second primary, but a full stream takes none of them. The first one has kept its slot.
func TestPromotionWithAStaleSlotRepeatsNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const scheduledSQL = "SELECT sum(events)::text FROM outbox_cdc.outbox_request WHERE last_position IS NOT NULL"

	p := newPair(t, testenv.SharedNATS(t), definedWith("--no-failover"))

	// The rate keeps two messages of one event further apart than the duplicate window.
	p.startStreaming("--rate", "50")
	p.insert("delivered", 3)
	p.deliverAll()

	p.updateStream(rejectAfter(3))
	p.insert("waiting", 30)
	p.switchOver()
	p.expectValue("30", scheduledSQL)

	p.waitReplayed()
	stopServer(t, p.primary, devstack.StopFast)
	p.promote()

	p.updateStream(rejectAfter(-1))
	p.insert("after", 3)
	p.deliverAll()
	expectIDs(t, p.publishedIDs(), p.rows())
}

// switchOver swaps the roles of the servers. The former primary keeps its slot.
func (p *pair) switchOver() {
	p.tb.Helper()

	p.waitReplayed()
	stopServer(p.tb, p.primary, devstack.StopFast)
	p.promote()
	p.attachStandby()
}

// The former primary has never followed the new one, so its promotion begins timeline 2 once more.
func TestPromotionToAReusedTimelineListsOrphans(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, hasPassedTheStream := range map[string]bool{"behind the stream": false, "past the stream": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			p := newPair(t, testenv.SharedNATS(t))
			p.deliverAndStop("kept", 3)

			p.waitReplayed()
			stopServer(t, p.primary, devstack.StopFast)
			p.promote()

			f := p.startStreaming()
			p.insert("orphaned", 5)
			p.deliverAll()
			f.stop()

			orphans := p.idsOf("orphaned")

			stopServer(t, p.primary, devstack.StopImmediate)
			startInRecovery(t, p.standby, "")
			p.promote()
			p.dropSlot()

			// Nothing but the ledger then shows where this timeline has begun.
			if hasPassedTheStream {
				p.advanceWALSegments(3)
				stopServer(t, p.primary, devstack.StopFast)
				startServer(t, p.primary)
			}

			p.succeed("recover")
			f = p.startStreaming()
			f.WaitLine(`"failover complete".*"result":"5 events are orphaned`, testenv.Timeout)
			expectContains(t, f.Stderr(), `"aggregates":["order/orphaned"]`)

			p.insert("after", 2)
			p.deliverAll()
			p.acceptOrphans(orphans)
			p.expectEachRowInOrder(p.withRows(p.published()))
		})
	}
}
