//go:build ha

package patroni

import (
	"context"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/pg"
	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
)

// eventsPerStep is the number of events that the load writes before and after each failover.
const eventsPerStep = 200

// crashWithLag kills the primary after it has delivered events that the replica has not received.
func (c *patroniCluster) crashWithLag(l *e2e.Load) {
	c.TB.Helper()

	c.primary.link.Cut()
	l.WaitWritten(eventsPerStep)
	c.WaitConfirmed()
	c.crash()
}

// waitDelivering waits until the load and the forwarders both use the current primary.
func (c *patroniCluster) waitDelivering(l *e2e.Load) {
	c.TB.Helper()

	l.WaitWritten(eventsPerStep)
	c.primary.waitUntil("SELECT active FROM pg_replication_slots WHERE slot_name = $1", c.Slot)
	c.WaitConfirmed()
}

// expectOnceInOrder checks that the stream holds each row of the primary once and in order. It
// returns the number of messages whose transactions were lost in a failover.
func (c *patroniCluster) expectOnceInOrder() (withoutRow int) {
	c.TB.Helper()

	c.DeliverAll()
	messages := c.Published()
	surviving := c.WithRows(messages)
	withoutRow = len(messages) - len(surviving)

	c.ExpectIncreasingPositions(messages)
	c.ExpectEachRowInOrder(surviving)
	c.AcceptOrphans(c.IDsWithoutRows(messages))
	e2e.DocumentOf[e2e.Verification](c.Outbox, e2e.ExitOK, "verify")

	c.TB.Logf("%d rows, %d of them recovered; %d events without a row", len(surviving), len(c.Republished("recover")), withoutRow)

	return withoutRow
}

// Each cluster goes through every kind of failover under load, while its forwarders keep running.
func TestPatroniFailoversBreakNoGuarantee(t *testing.T) {
	t.Parallel()

	for name, test := range map[string]struct {
		permanent bool
		flags     []string
	}{
		"permanent slot":             {permanent: true, flags: []string{"--recover=false"}},
		"permanent slot and recover": {permanent: true},
		"ignored slot and recover":   {},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			c := newPatroniCluster(t)
			if test.permanent {
				c.configure("Permanent slot")
			}

			forwarders := []*e2e.Forwarder{c.StartStreaming(test.flags...), c.StartStandby(test.flags...)}
			l := c.startPooledLoad()

			crashWithLag := func() { c.crashWithLag(l) }

			// With an ignored slot, the second switchover returns to a node that has a stale slot.
			for _, failover := range []func(){c.switchover, c.switchover, c.crash, crashWithLag} {
				c.waitDelivering(l)
				if test.permanent {
					c.waitSlotCopied()
				}

				c.waitReplica()
				failover()
			}

			c.waitDelivering(l)
			l.End()

			if c.expectOnceInOrder() == 0 {
				t.Error("the lagging replica lost no transaction")
			}

			for _, f := range forwarders {
				f.WaitReady()
				if test.permanent {
					e2e.ExpectNoOutput(t, f.Program, e2e.RepairMessages)
				}
			}
		})
	}
}

func TestPatroniSwitchoverShowsNoSecondPrimary(t *testing.T) {
	t.Parallel()

	c := newPatroniCluster(t)
	f := c.StartStreaming()

	ctx, stop := context.WithCancel(t.Context())
	defer stop()

	// This is the test that status, wait, verify and check make.
	alarm := make(chan error, 1)
	go func() {
		var err error
		for err == nil && ctx.Err() == nil {
			err = rules.OnePrimary(ctx, pg.Config{URL: c.DatabaseURL})
		}
		alarm <- err
	}()

	for _, aggregate := range []string{"there", "back"} {
		c.waitReplica()
		c.switchover()
		c.Insert(aggregate, 3)
		c.ExpectAll()
	}

	stop()

	if err := <-alarm; err != nil {
		t.Error(err)
	}

	e2e.ExpectNoOutput(t, f.Program, regexp.MustCompile("two-primaries"))
}

func TestPatroniStrictModeLosesAndOrphansNothing(t *testing.T) {
	t.Parallel()

	for name, permanent := range map[string]bool{"permanent slot": true, "ignored slot": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			c := newPatroniCluster(t)
			forwarders := []*e2e.Forwarder{c.StartStreaming(), c.StartStandby()}

			if permanent {
				c.configure("Permanent slot")
				c.waitSlotCopied()
			}

			c.primary.mustRequest(http.MethodPatch, "/config", map[string]any{"synchronous_mode": true, "synchronous_mode_strict": true})
			c.waitSynchronous()
			c.expectNoCommitWithoutStandby()

			l := c.startPooledLoad()

			// If the test fails while there is no standby, the writers would wait for one forever.
			t.Cleanup(func() { c.primary.kill(syscall.SIGQUIT) })

			c.waitDelivering(l)
			c.crashWithFrozenReceiver()
			c.waitDelivering(l)
			l.End()

			if kept := e2e.KeepOnly(l.Acknowledged, c.Rows()); len(kept) != len(l.Acknowledged) {
				t.Errorf("only %d of %d acknowledged events have a row", len(kept), len(l.Acknowledged))
			}

			if orphaned := c.expectOnceInOrder(); orphaned > 0 {
				t.Fatalf("the failover orphaned %d events", orphaned)
			}

			for _, f := range forwarders {
				result, _ := f.WaitLog("failover complete")["result"].(string)
				if !strings.HasPrefix(result, "no events are missing or orphaned") {
					t.Errorf("the result of the failover is %q, want that no events are missing or orphaned", result)
				}

				f.WaitReady()
			}
		})
	}
}

// expectNoCommitWithoutStandby disconnects the replica, and checks that commits wait until it is
// back. Meanwhile, strict mode sets synchronous_standby_names to *, which matches the forwarder.
func (c *patroniCluster) expectNoCommitWithoutStandby() {
	c.TB.Helper()

	c.Exec("CREATE TABLE unrelated (n int)")

	c.primary.link.Cut()
	c.primary.waitUntil("SELECT current_setting('synchronous_standby_names') = '*'")

	// The event comes last, so that the forwarder has no reason to stop before the other commits.
	commits := []*pendingCommit{
		c.startPendingCommit("SET synchronous_commit = remote_write; INSERT INTO unrelated VALUES (1)"),
		c.startPendingCommit("SET synchronous_commit = on; INSERT INTO unrelated VALUES (2)"),
		c.startPendingCommit("SET synchronous_commit = remote_apply; INSERT INTO unrelated VALUES (3)"),
	}
	c.waitStatusUpdates()

	commits = append(commits, c.startPendingCommit(insertFirstVersionSQL("delayed")))
	c.waitStatusUpdates()

	for _, commit := range commits {
		commit.expectWaiting()
	}

	if published := c.PublishedIDs(); len(published) > 0 {
		c.TB.Errorf("%s were published without a standby", e2e.Summary(published))
	}

	c.primary.link.Heal()
	c.waitSynchronous()

	for _, commit := range commits {
		commit.waitAcknowledged()
	}

	c.ExpectAll()
}

// crashWithFrozenReceiver kills the primary after the forwarder has had time to publish commits that
// the synchronous standby will never have.
func (c *patroniCluster) crashWithFrozenReceiver() {
	c.TB.Helper()

	killReceiver := c.replica.freezeWALReceiver()

	commit := c.startPendingCommit(insertFirstVersionSQL("unreplicated"))
	c.waitStatusUpdates()
	commit.expectWaiting()

	// The primary goes first, because a new WAL receiver would catch up with it.
	c.primary.kill(syscall.SIGKILL)
	killReceiver()
	c.failOver()

	if len(c.IDsOf("unreplicated")) > 0 {
		c.TB.Error("the replica has a commit that was written while its WAL receiver was frozen")
	}
}

// insertFirstVersionSQL returns a statement that inserts the first event of an aggregate.
func insertFirstVersionSQL(aggregate string) string {
	const insertSQL = `
		INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		VALUES ('order', '%s', 1, 'placed', '{}')`

	return fmt.Sprintf(insertSQL, aggregate)
}

// The new primary's sequence reissues the IDs of events that only the former primary had.
func TestPatroniFailoverDeliversReissuedIDs(t *testing.T) {
	t.Parallel()

	for name, permanent := range map[string]bool{"permanent slot": true, "ignored slot": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			c := newPatroniCluster(t, e2e.WithTable(e2e.CreateSerialTableSQL))
			if permanent {
				c.configure("Permanent slot")
			}

			f := c.StartStreaming()
			c.InsertTx("kept", 3)
			c.DeliverAll()

			if permanent {
				c.waitSlotCopied()
			}

			c.waitReplica()

			// A sequence logs 32 values ahead, so it takes more events than that to have an ID reissued.
			c.primary.link.Cut()
			c.InsertTx("orphaned", 100)
			c.DeliverAll()
			orphans := c.IDsOf("orphaned")

			// The first rows precede a replacement of the slot, and the others follow it.
			f.Signal(syscall.SIGSTOP)
			c.crash()
			c.InsertTx("early", 20)

			f.Signal(syscall.SIGCONT)
			c.WaitConfirmed()
			c.InsertTx("late", 20)
			c.DeliverAll()

			reissued := slices.Concat(c.IDsOf("early"), c.IDsOf("late"))
			if n := len(e2e.KeepOnly(reissued, orphans)); n != 40 {
				t.Fatalf("%d IDs were reissued, want 40", n)
			}

			e2e.ExpectIDs(t, c.PublishedIDs(), slices.Concat(c.IDsOf("kept"), orphans, reissued))
			c.ExpectIncreasingPositions(c.Published())
			c.ExpectIncident(f, "orphaned", orphans)
			c.AcceptIncident(f, "orphaned")
		})
	}
}

func TestPatroniDefaultsDropTheSlotButNoEvent(t *testing.T) {
	t.Parallel()

	c := newPatroniCluster(t)
	c.DeliverAndStop("before", 3)

	// Patroni drops an unknown slot when it finds it inactive after a restart.
	c.primary.mustRequest(http.MethodPatch, "/config", map[string]any{"ignore_slots": nil})
	c.primary.mustRequest(http.MethodPost, "/restart", map[string]any{})
	c.primary.patroni.WaitLine("Dropped unknown replication slot 'outbox'", failoverTimeout)

	c.Insert("without a slot", 3)
	e2e.ExpectError(t, c.Start("--recover=false").Program, e2e.ExitOperator, "slot outbox", "outbox-cdc recover")

	f := c.StartStreaming()
	c.ExpectAll()

	l := c.startPooledLoad()
	c.waitDelivering(l)
	c.waitReplica()
	c.switchover()
	c.waitDelivering(l)
	l.End()

	if withoutRow := c.expectOnceInOrder(); withoutRow > 0 {
		t.Errorf("a switchover lost the rows of %d events", withoutRow)
	}
	f.WaitReady()
}

func TestPatroniRecreatingTheSlotLeavesAGap(t *testing.T) {
	t.Parallel()

	c := newPatroniCluster(t)
	c.configure("Permanent slot")
	c.DeliverAndStop("before", 2)
	c.waitSlotCopied()

	c.Insert("skipped", e2e.GapSize)
	c.DropSlot()
	c.primary.waitUntil("SELECT confirmed_flush_lsn IS NOT NULL AND NOT active FROM pg_replication_slots WHERE slot_name = $1", c.Slot)
	c.Insert("after", 2)

	f := c.StartStreaming("--recover=false")
	f.WaitLog("events are missing")
	c.ExpectGap(f)
	f.Stop()

	// A gap that has been reported waits for an operator, even with recovery enabled.
	f = c.StartStreaming()
	c.ExpectGap(f)
	c.ExpectRecover(e2e.Recovered{Queued: e2e.GapSize})
	c.ExpectGapClosed(f)

	// The replica still has its copy of the dropped slot, which contains the skipped events.
	c.waitReplica()
	c.switchover()
	c.Insert("after the switchover", 2)
	f.WaitReady()
	c.ExpectGapClosed(f)
}

// recover drops an invalidated slot before it creates the new one, and Patroni can get in between.
func TestPatroniRacingWithRecoverLosesNothing(t *testing.T) {
	t.Parallel()

	const slotStatusSQL = "SELECT wal_status = $1 FROM pg_replication_slots WHERE slot_name = $2"

	c := newPatroniCluster(t)
	c.configure("Permanent slot")
	c.DeliverAndStop("before", 2)
	c.waitSlotCopied()
	c.Insert("undelivered", 3)

	c.Exec("ALTER SYSTEM SET max_slot_wal_keep_size = '64MB'", "SELECT pg_reload_conf()")
	c.AdvanceWALSegments(10) // This exceeds Patroni's wal_keep_size of 128 MB.
	c.waitReplica()
	c.Exec("CHECKPOINT")
	c.primary.waitUntil(slotStatusSQL, "lost", c.Slot)

	// The lock delays recover until Patroni has taken the slot's name.
	lock := c.Begin("LOCK TABLE outbox IN ROW EXCLUSIVE MODE")
	f := c.Start()
	c.primary.waitUntil(slotStatusSQL, "reserved", c.Slot)
	if err := lock.Rollback(t.Context()); err != nil {
		t.Fatal(err)
	}

	c.Insert("after", 2)
	c.WaitStored(len(c.Rows()))
	c.ExpectGapClosed(f)
}
