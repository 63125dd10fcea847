package delivery

import (
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	rejectReceiptsSQL = `
		ALTER TABLE outbox_cdc.outbox_receipt ADD CONSTRAINT unwritable CHECK (state <> 'stored' OR events = 0) NOT VALID`

	acceptReceiptsSQL = `ALTER TABLE outbox_cdc.outbox_receipt DROP CONSTRAINT unwritable`
)

// The leader is killed after publishing events and before writing their receipt. The stream removes the older
// ones, so the next leader sends them all again, and the stream drops them as duplicates.
func TestRemovedMessagesWithoutAReceiptAreDelivered(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const events = 100

	streams := map[string]func(*jetstream.StreamConfig){
		"work queue":  func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.WorkQueuePolicy },
		"per stream":  func(cfg *jetstream.StreamConfig) { cfg.MaxMsgs = events / 2 },
		"per subject": func(cfg *jetstream.StreamConfig) { cfg.MaxMsgsPerSubject = 1 },
	}

	for name, configure := range streams {
		for _, source := range []string{"slot", "table"} {
			t.Run(name+" from the "+source, func(t *testing.T) {
				t.Parallel()

				o := e2e.NewOutbox(t, testenv.SharedNATS(t))
				o.RecreateStream(configure)

				o.InsertTx("unreceipted", events)
				if source == "table" {
					o.DropSlot()
					o.ExpectRecover(e2e.Recovered{Queued: events})
				}

				o.Exec(rejectReceiptsSQL)
				f := o.StartStreaming()
				o.WaitLastSequence(events)
				f.Kill()
				o.Exec(acceptReceiptsSQL)

				if name == "work queue" {
					o.Consume(o.Rows()[:events/2])
				}

				o.StartStreaming()
				o.Insert("newer", 1)
				o.DeliverAll()

				o.WaitLastSequence(events + 1)
				o.WaitVerdict("delivering", e2e.ExitOK)
			})
		}
	}
}

// The failover loses the receipts of three events, and the stream has kept only the newest message. The events may be
// published again, but the newest must come last, or an older one would replace it.
func TestPromotionKeepsTheNewestMessageOfASubject(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t), e2e.DefinedWith("--no-failover"))
	p.RecreateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxMsgsPerSubject = 1 })
	p.StartStreaming().Stop()
	p.AdvanceSlot()
	p.CopySlot()

	insertUnversioned(p.Outbox, "a", 3)
	p.FailOverUnsynchronized(func() {
		lagging := p.StartStreaming()
		p.WaitLastSequence(3)
		lagging.Kill()
	})

	p.StartStreaming()
	p.DeliverAll()

	e2e.ExpectIDs(t, p.PublishedIDs(), p.Rows()[2:])
}

// A retry fails again, so the leader passes over the held event behind it, and is killed. An operator then tries to
// discard the dead letter. The next leader must not conclude that the held event was published and removed.
func TestDiscardLosesNoHeldEventOfAWorkQueue(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.RecreateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.WorkQueuePolicy })
	f := o.StartStreaming()

	insertHold(o, "a", 0)
	corrected := insertHold(o, "b", 0)
	consumed := o.InsertEvent("b", "{}")
	held := o.InsertEvent("a", "{}")
	newest := o.InsertEvent("b", "{}")
	o.DeliverAllButDeadLetters()

	// The stream accepts one message, whose receipt takes the high-water mark past the failed retry.
	o.UpdateStream(e2e.RejectAfter(1))
	o.Exec(e2e.CorrectTopicsSQL + " WHERE aggregate_id = 'b'")
	o.Run("dead-letter", "retry", "--all", "--timeout", "100ms").Wait(testenv.Timeout)
	o.ExpectValue("1", "SELECT coalesce(sum(events), 0)::text FROM outbox_cdc.outbox_receipt WHERE state = 'stored'")

	o.Exec(rejectReceiptsSQL)
	o.UpdateStream(e2e.RejectAfter(-1))
	o.WaitLastSequence(3)
	f.Kill()
	o.Exec(acceptReceiptsSQL)

	o.Consume([]string{corrected, consumed})
	e2e.ExpectError(t, o.Run("dead-letter", "discard", "--all", "--yes"), e2e.ExitFailed, "on its way", "status")

	o.StartStreaming()
	o.DeliverAllButDeadLetters()
	o.Succeed("dead-letter", "discard", "--all", "--yes")
	o.DeliverAll()
	o.ExpectFetched("worker", []string{newest, held})
}
