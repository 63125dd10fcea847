package e2e

import (
	"fmt"
	"slices"
	"testing"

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

	o := newOutboxOn(t, server, testenv.SharedNATS(t))
	o.insertPaddedTx("backlog", events, 700)
	o.advanceWALSegments(3)
	o.exec("CHECKPOINT")
	o.expectValue("lost", "SELECT wal_status FROM pg_replication_slots")

	// Reading rows for the first time after a checkpoint can log their pages.
	o.exec("VACUUM outbox")

	before := parseLSN(t, o.value("SELECT pg_current_wal_insert_lsn()::text"))
	o.expectRecover(recovered{Queued: events})

	written := parseLSN(t, o.value("SELECT pg_current_wal_insert_lsn()::text")) - before
	if written > events*maxWALBytesPerEvent {
		t.Errorf("recover wrote %d bytes of WAL per event, want at most %d", written/events, maxWALBytesPerEvent)
	}

	o.startStreaming()
	o.deliverAll()
	o.expectAll()
}

func TestKilledLeadersPublishQueuedEventsOnce(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(shortWindow)
	o.insertTx("queued", 5000)

	for _, stored := range []int{500, 2500, 3500} {
		// The slot is lost again while events are queued.
		if stored != 2500 {
			o.dropSlot()
		}

		o.insert(fmt.Sprint("newer", stored), 2)

		f := o.start("--rate", "2000")
		o.waitStored(stored)
		f.Kill()
	}

	o.startStreaming()
	o.deliverAll()
	o.expectAll()
}

// The standby has the request, but not the position at which the leader has published its events.
func TestFailoverWhileQueuedPublishesNothingTwice(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := newPair(t, testenv.SharedNATS(t))

	// A slot is synchronized only while it advances.
	f := p.startStreaming()
	p.insert("replayed", 3)
	p.deliverAll()
	p.waitStandby()
	f.stop()

	replayed := p.rows()
	skipByAdvancingSlot(p.outbox)
	p.expectRecover(recovered{Queued: gapSize})
	p.succeed("replay", "--aggregate", "order/replayed")

	p.failOverLagging(func() {
		f := p.startStreaming()
		p.deliverAll()
		f.stop()
	})

	p.startStreaming()
	p.deliverAll()
	p.waitVerdict("delivering", exitOK)
	expectIDs(t, p.publishedIDs(), slices.Concat(p.rows(), replayed))
}

func TestQueuedEventsHoldNoLockUnderBackpressure(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.insertPaddedTx("queued", 300, 100_000)
	o.dropSlot()
	o.updateStream(rejectAfter(20))

	o.start("--max-in-flight-bytes", "1MiB")
	o.waitStored(20)

	o.exec("SET lock_timeout = '10s'", "ALTER TABLE outbox ADD COLUMN note text")

	o.updateStream(rejectAfter(-1))
	o.deliverAll()
	o.expectAll()
}
