package repair

import (
	"fmt"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestRecoveryFitsTheWALLimitThatLostTheSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const (
		events              = 10_000
		maxWALBytesPerEvent = 150
	)

	server := testenv.CopyPostgres(t, map[string]string{
		"max_slot_wal_keep_size": "16MB",
		"max_wal_size":           "32MB",
		"min_wal_size":           "32MB",
	})

	o := e2e.NewOutboxOn(t, server, testenv.SharedNATS(t))
	o.InsertPaddedTx("backlog", events, 700)
	o.AdvanceWALSegments(3)
	o.Exec("CHECKPOINT")
	o.ExpectValue("lost", "SELECT wal_status FROM pg_replication_slots")

	// Reading rows for the first time after a checkpoint can log their pages.
	o.Exec("VACUUM outbox")

	before := e2e.ParseLSN(t, o.Value("SELECT pg_current_wal_insert_lsn()::text"))
	o.ExpectRecover(e2e.Recovered{Queued: events})

	written := e2e.ParseLSN(t, o.Value("SELECT pg_current_wal_insert_lsn()::text")) - before
	if written > events*maxWALBytesPerEvent {
		t.Errorf("recover wrote %d bytes of WAL per event, want at most %d", written/events, maxWALBytesPerEvent)
	}

	o.StartStreaming()
	o.DeliverAll()
	o.ExpectAll()
}

func TestKilledLeadersPublishQueuedEventsOnce(t *testing.T) {
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(e2e.ShortWindow)
	o.InsertTx("queued", 5000)

	for _, stored := range []int{500, 2500, 3500} {
		// The slot is lost again while events are queued.
		if stored != 2500 {
			o.DropSlot()
		}

		o.Insert(fmt.Sprint("newer", stored), 2)

		f := o.Start("--rate", "2000")
		o.WaitStored(stored)
		f.Kill()
	}

	o.StartStreaming()
	o.DeliverAll()
	o.ExpectAll()
}

// The standby has the request, but not the position at which the leader has published its events.
func TestFailoverWhileQueuedPublishesNothingTwice(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t))

	// A slot is synchronized only while it advances.
	f := p.StartStreaming()
	p.Insert("replayed", 3)
	p.DeliverAll()
	p.WaitStandby()
	f.Stop()

	replayed := p.Rows()
	e2e.SkipByAdvancingSlot(p.Outbox)
	p.ExpectRecover(e2e.Recovered{Queued: e2e.GapSize})
	p.Succeed("replay", "--aggregate", "order/replayed")

	p.FailOverLagging(func() {
		f := p.StartStreaming()
		p.DeliverAll()
		f.Stop()
	})

	p.StartStreaming()
	p.DeliverAll()
	p.WaitVerdict("delivering", e2e.ExitOK)
	e2e.ExpectIDs(t, p.PublishedIDs(), slices.Concat(p.Rows(), replayed))
}

func TestQueuedEventsHoldNoLockUnderBackpressure(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.InsertPaddedTx("queued", 300, 100_000)
	o.DropSlot()
	o.UpdateStream(e2e.RejectAfter(20))

	o.Start("--max-in-flight-bytes", "1MiB")
	o.WaitStored(20)

	o.Exec("SET lock_timeout = '10s'", "ALTER TABLE outbox ADD COLUMN note text")

	o.UpdateStream(e2e.RejectAfter(-1))
	o.DeliverAll()
	o.ExpectAll()
}
