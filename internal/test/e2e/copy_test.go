package e2e

import (
	"os/exec"
	"path/filepath"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// command does what an operator does by hand.
func command(tb testing.TB, name string, args ...string) {
	tb.Helper()
	if out, err := exec.CommandContext(testenv.Context(tb, testenv.Deadline), name, args...).CombinedOutput(); err != nil {
		tb.Fatalf("%s: %v: %s", name, err, out)
	}
}

// The server was put back to an older copy of its data folder than the stream knows of.
func TestOlderCopyOfTheDatabaseIsRefused(t *testing.T) {
	t.Parallel()
	cluster := testenv.NewPostgres(t, devstack.PostgresOptions{})
	o := newOutboxOn(t, cluster, testenv.SharedNATS(t))
	data := cluster.DataDir()
	restart := func(work func()) {
		t.Helper()
		if err := cluster.Stop(testenv.Context(t, testenv.Deadline), devstack.StopFast); err != nil {
			t.Fatal(err)
		}
		work()
		if err := cluster.Start(testenv.Context(t, testenv.Deadline)); err != nil {
			t.Fatal(err)
		}
	}
	o.insert("before", 5)
	restart(func() { command(t, "cp", "-a", data, data+".older") })
	f := o.startStreaming()
	o.insert("newer", 500)
	o.waitConfirmed()
	restart(func() { command(t, "mv", data, data+".newer"); command(t, "mv", data+".older", data) })
	f.waitFailed()
	f.Kill()
	o.start().expectFailed("older copy", "")
	if n := len(o.ours()); n != 505 {
		t.Errorf("the stream holds %d events, want the 505 of before", n)
	}
}

// The promoted standby has the slot. It lacks the last transactions, which are published already, and writes its own at
// the same LSNs.
func TestPromotionLosesAndRepeatsNothing(t *testing.T) {
	t.Parallel()
	o := newPair(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.insert("kept", 50)
	o.waitConfirmed()
	o.waitStandby()
	if o.primary.Major() < 17 { // put the slot onto the standby, as Patroni does
		o.exec("CHECKPOINT")
		stopServer(t, o.standby, devstack.StopFast)
		command(t, "cp", "-a", filepath.Join(o.primary.DataDir(), "pg_replslot", o.slot), filepath.Join(o.standby.DataDir(), "pg_replslot"))
		startServer(t, o.standby)
	}
	o.insert("replicated", 10)
	o.waitStandby()

	o.link.Cut() // from here on the standby stays behind
	o.insert("unknown", 20)
	o.waitStored(80)
	unknown := o.rows()[60:]
	stopServer(t, o.primary, devstack.StopImmediate)
	o.promote()
	o.insert("after", 30)
	o.expectStored(slices.Concat(o.rows()[:60], unknown, o.rows()[60:])...)
	o.waitConfirmed()
	f.Kill() // a restart finds the same, from the stream alone
	o.startStreaming()
	o.insert("restarted", 5)
	o.expectStored(slices.Concat(o.rows()[:60], unknown, o.rows()[60:])...)
	if v := documentOf[verification](o.outbox, 0, "verify"); v.InStream != 95 || v.Unknown != 20 {
		t.Errorf("verify found %+v", v)
	}
}
