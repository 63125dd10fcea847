package e2e

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// The data directory is restored from a copy that predates the stream's last event.
func TestOlderCopyOfTheDatabaseIsRejected(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	cluster := testenv.CopyPostgres(t, nil)
	o := newOutboxOn(t, cluster, testenv.SharedNATS(t))
	data := cluster.DataDir()
	o.insert("before", 5)

	stopServer(t, cluster, devstack.StopFast)
	command(t, "cp", "-a", data, data+".older")
	startServer(t, cluster)

	f := o.startStreaming()
	o.insert("newer", 500)
	o.waitConfirmed()

	stopServer(t, cluster, devstack.StopFast)
	command(t, "mv", data, data+".newer")
	command(t, "mv", data+".older", data)
	startServer(t, cluster)
	f.waitFailed()

	// The reason names the end of the WAL, which keeps moving.
	writes := o.startLoad(1)
	o.expectSteadyVerdict("older-copy")
	writes.end()

	if n := strings.Count(f.Stderr(), `"state":"failed"`); n > maxRepetitions {
		t.Errorf("the failure was logged %d times", n)
	}

	f.Kill()
	o.start().expectFailed("older copy", "")
	expectError(t, o.run("check"), exitOperator, "older copy", "")
	if n := len(o.published()); n != 505 {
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

	o := newPair(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.insert("kept", kept)
	o.waitConfirmed()
	o.waitStandby()

	// Without slot synchronization, copy the slot to the standby as Patroni does.
	if o.primary.Major() < 17 {
		o.waitSlotNeedsNoOlderWAL()
		o.copySlot()
	}

	o.insert("replicated", replicated)
	o.waitStandby()

	// These events reach the stream, but not the standby.
	o.link.Cut()
	o.insert("unreplicated", lost)
	o.waitStored(surviving + lost)
	unreplicated := o.rows()[surviving:]

	// The stream keeps the unreplicated events between the surviving rows and the new ones.
	expectRowsAndUnreplicated := func() {
		t.Helper()

		rows := o.rows()
		o.expectStored(slices.Concat(rows[:surviving], unreplicated, rows[surviving:])...)
	}

	stopServer(t, o.primary, devstack.StopImmediate)
	o.promote()
	o.insert("after", after)
	expectRowsAndUnreplicated()
	o.waitConfirmed()

	// A restarted forwarder must find the same position.
	f.Kill()
	o.startStreaming()
	o.insert("restarted", restarted)
	expectRowsAndUnreplicated()

	o.acceptOrphans(unreplicated)

	v := documentOf[verification](o.outbox, exitOK, "verify")
	if v.InStream != surviving+after+restarted || v.Unknown != lost {
		t.Errorf("verify found %+v", v)
	}
}

// The standby was cloned after the slot's restart LSN, so its copy of the slot looks intact but
// cannot be read.
func TestSlotCopiedWithoutItsWALIsRecovered(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newPair(t, testenv.SharedNATS(t))
	o.insert("before", 5)
	o.copySlot()

	// A fast shutdown sends all WAL to a connected standby server.
	o.expectValue("1", "SELECT count(*)::text FROM pg_replication_slots WHERE slot_name = 'standby' AND active")
	stopServer(t, o.primary, devstack.StopFast)
	o.promote()
	o.insert("after", 5)

	o.start("--recover=false").expectFailed("has already been removed", "outbox-cdc recover")
	expectError(t, o.run("check"), exitOperator, "needs WAL", "outbox-cdc recover")

	o.startStreaming()
	o.expectAll()
}

// copySlot copies the slot's files to the standby, and restarts it.
func (p *pair) copySlot() {
	p.tb.Helper()

	p.exec("CHECKPOINT")
	stopServer(p.tb, p.standby, devstack.StopFast)

	slotDir := filepath.Join(p.primary.DataDir(), "pg_replslot", p.slot)
	command(p.tb, "cp", "-a", slotDir, filepath.Join(p.standby.DataDir(), "pg_replslot"))

	startServer(p.tb, p.standby)
}
