package failover

import (
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// The data directory is restored from a copy that predates the stream's last event.
func TestOlderCopyOfTheDatabaseIsRejected(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	o := e2e.NewOutboxOn(t, cluster, testenv.SharedNATS(t))
	data := cluster.DataDir()
	o.Insert("before", 5)

	e2e.StopServer(t, cluster, devstack.StopFast)
	e2e.Command(t, "cp", "-a", data, data+".older")
	e2e.StartServer(t, cluster)

	f := o.StartStreaming()
	o.Insert("newer", 500)
	o.WaitConfirmed()

	e2e.StopServer(t, cluster, devstack.StopFast)
	e2e.Command(t, "mv", data, data+".newer")
	e2e.Command(t, "mv", data+".older", data)
	e2e.StartServer(t, cluster)
	f.WaitFailed()

	// The reason names the end of the WAL, which keeps moving.
	writes := o.StartLoad(1)
	o.ExpectSteadyVerdict("older-copy")
	writes.End()

	if n := strings.Count(f.Stderr(), `"state":"failed"`); n > e2e.MaxRepetitions {
		t.Errorf("the failure was logged %d times", n)
	}

	f.Kill()
	o.Start().ExpectFailed("older copy", "")
	e2e.ExpectError(t, o.Run("check"), e2e.ExitOperator, "older copy", "")
	if n := len(o.Published()); n != 505 {
		t.Errorf("the stream holds %d events, want the original 505", n)
	}
}

// The promoted standby has the slot, but is missing the last transactions, which were already published.
// It reuses their LSNs for new transactions.
func TestPromotionLosesAndDuplicatesNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const (
		kept       = 50
		replicated = 10
		surviving  = kept + replicated
		lost       = 20
		after      = 30
		restarted  = 5
	)

	o := e2e.NewPair(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	o.Insert("kept", kept)
	o.WaitConfirmed()
	o.WaitStandby()

	// Without slot synchronization, copy the slot to the standby as Patroni does.
	if o.Primary.Major() < 17 {
		o.WaitSlotNeedsNoOlderWAL()
		o.CopySlot()
	}

	o.Insert("replicated", replicated)
	o.WaitStandby()

	// These events reach the stream, but not the standby.
	o.Link.Cut()
	o.Insert("unreplicated", lost)
	o.WaitStored(surviving + lost)
	unreplicated := o.Rows()[surviving:]

	// The stream keeps the unreplicated events between the surviving rows and the new ones.
	expectRowsAndUnreplicated := func() {
		t.Helper()

		rows := o.Rows()
		o.ExpectStored(slices.Concat(rows[:surviving], unreplicated, rows[surviving:])...)
	}

	e2e.StopServer(t, o.Primary, devstack.StopImmediate)
	o.Promote()
	o.Insert("after", after)
	expectRowsAndUnreplicated()
	o.WaitConfirmed()

	// A restarted forwarder must find the same position.
	f.Kill()
	o.StartStreaming()
	o.Insert("restarted", restarted)
	expectRowsAndUnreplicated()

	o.AcceptOrphans(unreplicated)

	v := e2e.DocumentOf[e2e.Verification](o.Outbox, e2e.ExitOK, "verify")
	if v.InStream != surviving+after+restarted || v.Unknown != lost {
		t.Errorf("verify found %+v", v)
	}
}

// The standby was cloned after the slot's restart LSN, so its copy of the slot looks intact but
// cannot be read.
func TestSlotCopiedWithoutItsWALIsRecovered(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewPair(t, testenv.SharedNATS(t))
	o.Insert("before", 5)
	o.CopySlot()

	// A fast shutdown sends all WAL to a connected standby server.
	o.ExpectValue("1", "SELECT count(*)::text FROM pg_replication_slots WHERE slot_name = 'standby' AND active")
	e2e.StopServer(t, o.Primary, devstack.StopFast)
	o.Promote()
	o.Insert("after", 5)

	o.Start("--recover=false").ExpectFailed("has already been removed", "outbox-cdc recover")
	e2e.ExpectError(t, o.Run("check"), e2e.ExitOperator, "needs WAL", "outbox-cdc recover")

	o.StartStreaming()
	o.ExpectAll()
}
