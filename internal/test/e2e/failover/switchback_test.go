package failover

import (
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// The rows are scheduled on the second primary, but a full stream takes none of them. The first one has kept its slot.
func TestPromotionWithAStaleSlotRepeatsNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const scheduledSQL = "SELECT sum(events)::text FROM outbox_cdc.outbox_request WHERE last_position IS NOT NULL"

	p := e2e.NewPair(t, testenv.SharedNATS(t), e2e.DefinedWith("--no-failover"))

	// The rate keeps two messages of one event further apart than the duplicate window.
	p.StartStreaming("--rate", "50")
	p.Insert("delivered", 3)
	p.DeliverAll()

	p.UpdateStream(e2e.RejectAfter(3))
	p.Insert("waiting", 30)
	switchOver(p)
	p.ExpectValue("30", scheduledSQL)

	p.WaitReplayed()
	e2e.StopServer(t, p.Primary, devstack.StopFast)
	p.Promote()

	p.UpdateStream(e2e.RejectAfter(-1))
	p.Insert("after", 3)
	p.DeliverAll()
	e2e.ExpectIDs(t, p.PublishedIDs(), p.Rows())
}

// switchOver swaps the roles of the servers. The former primary keeps its slot.
func switchOver(p *e2e.Pair) {
	p.TB.Helper()

	p.WaitReplayed()
	e2e.StopServer(p.TB, p.Primary, devstack.StopFast)
	p.Promote()
	p.AttachStandby()
}

// The former primary has never followed the new one, so its promotion begins timeline 2 once more.
func TestPromotionToAReusedTimelineListsOrphans(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, hasPassedTheStream := range map[string]bool{"behind the stream": false, "past the stream": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			p := e2e.NewPair(t, testenv.SharedNATS(t))
			p.DeliverAndStop("kept", 3)

			p.WaitReplayed()
			e2e.StopServer(t, p.Primary, devstack.StopFast)
			p.Promote()

			f := p.StartStreaming()
			p.Insert("orphaned", 5)
			p.DeliverAll()
			f.Stop()

			orphans := p.IDsOf("orphaned")

			e2e.StopServer(t, p.Primary, devstack.StopImmediate)
			e2e.StartInRecovery(t, p.Standby, "")
			p.Promote()
			p.DropSlot()

			// Nothing but the ledger then shows where this timeline has begun.
			if hasPassedTheStream {
				p.AdvanceWALSegments(3)
				e2e.StopServer(t, p.Primary, devstack.StopFast)
				e2e.StartServer(t, p.Primary)
			}

			p.Succeed("recover")
			f = p.StartStreaming()
			f.WaitLine(`"failover complete".*"result":"5 events are orphaned`, testenv.Timeout)
			e2e.ExpectContains(t, f.Stderr(), `"aggregates":["order/orphaned"]`)

			p.Insert("after", 2)
			p.DeliverAll()
			p.AcceptOrphans(orphans)
			p.ExpectEachRowInOrder(p.WithRows(p.Published()))
		})
	}
}

// The dump has rows of timeline 2, but no record of a session on that timeline.
func TestDumpAfterAPromotionOrphansOnlyLaterEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t))
	p.DeliverAndStop("before", 2)

	p.WaitReplayed()
	e2e.StopServer(t, p.Primary, devstack.StopFast)
	p.Promote()
	p.CreateSlot()

	p.Insert("dumped", 2)
	restore := e2e.DumpInPlace(p.Outbox, p.Primary, "--clean", "--if-exists")

	p.DeliverAndStop("orphaned", 3)
	orphans := p.IDsOf("orphaned")

	restore()
	p.Succeed("recover")
	p.StartStreaming()
	p.DeliverAll()

	p.AcceptOrphans(orphans)
	p.ExpectEachRowInOrder(p.WithRows(p.Published()))
}
