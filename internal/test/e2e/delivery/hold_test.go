package delivery

import (
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// insertUnversioned is like insert, but can be repeated for an aggregate. The payloads count from 1.
func insertUnversioned(o *e2e.Outbox, aggregate string, n int) {
	o.TB.Helper()

	for i := range n {
		o.InsertEvent(aggregate, strconv.Itoa(i+1))
	}
}

// insertHold inserts a poison event, whose ID it returns, and n later events of the same aggregate.
func insertHold(o *e2e.Outbox, aggregate string, n int) string {
	o.TB.Helper()

	poison := o.InsertEvent(aggregate, `"private"`, "elsewhere")
	insertUnversioned(o, aggregate, n)

	return poison
}

func TestDeadLetterHoldsOnlyItsAggregate(t *testing.T) {
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	insertUnversioned(o, "a", 1)
	insertHold(o, "a", 1)
	insertUnversioned(o, "other", 5)
	o.DeliverAllButDeadLetters()

	f.Kill()
	insertUnversioned(o, "a", 1)
	insertUnversioned(o, "other", 5)
	o.StartStreaming()
	o.DeliverAllButDeadLetters()

	flowing := slices.Concat(o.IDsOf("a")[:1], o.IDsOf("other"))
	e2e.ExpectIDs(t, o.PublishedIDs(), flowing)

	// A failed retry neither releases the held events nor copies them again.
	e2e.ExpectError(t, o.Run("dead-letter", "retry", "--all"), e2e.ExitOperator, "order/a.*subject-not-in-stream", "dead-letter retry")
	insertUnversioned(o, "a", 1)
	o.DeliverAllButDeadLetters()
	e2e.ExpectIDs(t, o.PublishedIDs(), flowing)
	o.ExpectValue("3", "SELECT count(*) FROM outbox_cdc.outbox_dead_letter WHERE reason_code = 'held'")

	o.Exec(e2e.CorrectTopicsSQL)
	o.Succeed("dead-letter", "retry", "--all")
	insertUnversioned(o, "a", 1)
	o.DeliverAll()
	e2e.ExpectIDs(t, o.PublishedIDs(), slices.Concat(flowing, o.IDsOf("a")[1:]))

	insertHold(o, "a", 1)
	o.DeliverAllButDeadLetters()
	o.Succeed("dead-letter", "discard", "--all", "--yes")
	insertUnversioned(o, "a", 1)
	o.DeliverAll()

	ids := o.IDsOf("a")
	e2e.ExpectIDs(t, o.PublishedIDs(), slices.Concat(flowing, ids[1:6], ids[7:]))
	o.Succeed("verify")
}

func TestDeadLettersAreNeverGreen(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	o.Exec("SELECT outbox_append('order', n::text, 'placed', topic => 'elsewhere') FROM generate_series(1, 500) n")
	o.Insert("1", 2)
	insertUnversioned(o, "other", 10)

	for _, command := range []string{"wait", "status", "verify"} {
		e2e.ExpectError(t, o.Run(command), e2e.ExitOperator, "500", "dead-letter retry")
		e2e.ExpectIDs(t, o.PublishedIDs(), o.IDsOf("other"))
	}

	if got := o.WaitVerdict("dead-letters", e2e.ExitOperator); got.DeadLetters != 500 || got.HeldEvents != 2 {
		t.Errorf("status: %+v, want 500 dead letters and 2 held events", got)
	}

	status := o.Run("status")
	status.WaitExit(e2e.ExitOperator, testenv.Timeout)

	firstLines, _, _ := strings.Cut(status.Stdout(), "\n\n")
	e2e.ExpectContains(t, firstLines, "order/1 ", "subject-not-in-stream")

	o.ExpectStates([]string{"dead-letter", "held", "held"}, "--aggregate", "order/1")
	f.WaitMetric("outbox_cdc_dead_letters", 500)
	f.WaitMetric("outbox_cdc_held_events", 2)
	f.WaitReady()
}

func TestRetryReportsItsOutcome(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t, "max_payload: 64KB")
	o := e2e.NewOutbox(t, server.URL())
	f := o.StartStreaming()
	o.InsertEvent("a", jsonString(100_000))
	insertUnversioned(o, "a", 1)
	o.DeliverAllButDeadLetters()
	e2e.ExpectError(t, o.Run("dead-letter", "retry", "--all"), e2e.ExitOperator, "message-too-large", "max_payload")

	// A reload does not announce the new limit to connected clients.
	server.Reload("max_payload: 128KB")
	o.Succeed("dead-letter", "retry", "--all")
	e2e.ExpectIDs(t, o.PublishedIDs(), o.Rows())

	// This time, the row is corrected instead, while no forwarder runs.
	o.InsertEvent("a", jsonString(200_000))
	insertUnversioned(o, "a", 1)
	o.DeliverAllButDeadLetters()
	f.Stop()

	o.Exec("UPDATE outbox SET payload = '{}'")
	e2e.ExpectError(t, o.Run("dead-letter", "retry", "--all", "--timeout", "100ms"), e2e.ExitFailed, "still queued", "outbox-cdc")

	insertUnversioned(o, "a", 1)
	o.StartStreaming()
	o.DeliverAll()
	e2e.ExpectIDs(t, o.PublishedIDs(), o.Rows())
}

func TestSelectorsSpareHeldEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartStreaming()

	var poison []string
	for i, aggregate := range []string{"a", "b", "c", "d", "e"} {
		poison = append(poison, insertHold(o, aggregate, i+1))
	}

	o.DeliverAllButDeadLetters()
	o.ExpectListedDeadLetters(poison...)
	o.ExpectOutput("order/b", "dead-letter", "show", "--event-id", poison[1])

	for _, selector := range []string{"--aggregate=order/b", "--event-id=" + poison[1]} {
		got := e2e.DocumentOf[e2e.DeadLetters](o, e2e.ExitOK, "dead-letter", "list", selector).DeadLetters
		if len(got) != 1 || got[0].Held != 2 {
			t.Errorf("list %s: %+v, want one dead letter that holds 2 events", selector, got)
		}
	}

	o.Exec(e2e.CorrectTopicsSQL)
	o.Succeed("dead-letter", "retry", "--event-id", poison[0])
	o.Succeed("dead-letter", "retry", "--aggregate", "order/b")

	for _, selector := range []string{"--event-id=" + poison[2], "--aggregate=order/d", "--all"} {
		o.ExpectOutput("discarded 1 dead letter", "dead-letter", "discard", selector, "--yes")
	}

	o.DeliverAll()
	e2e.ExpectIDs(t, o.PublishedIDs(), slices.DeleteFunc(o.Rows(), func(id string) bool { return slices.Contains(poison[2:], id) }))
}

func TestHeldEventsOutliveTheirRows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.DefinedWith("--format", "payload"))
	o.StartStreaming()
	insertHold(o, "a", 5)
	o.DeliverAllButDeadLetters()

	ids := o.Rows()
	o.Exec(e2e.CorrectTopicsSQL, "DELETE FROM outbox WHERE payload::text IN ('2', '3', '5')")
	o.Succeed("dead-letter", "retry", "--all")
	o.DeliverAll()
	e2e.ExpectIDs(t, o.PublishedIDs(), ids)

	if got := string(o.Published()[3].Data); got != "3" {
		t.Errorf("the third held event has the body %q", got)
	}
}

func TestPruneRemovesOnlyResolvedPayloads(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const copiesSQL = "SELECT count(event) FROM " + e2e.DeadLetterTable

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartStreaming()
	retried := insertHold(o, "a", 1)
	discarded := insertHold(o, "b", 0)
	o.DeliverAllButDeadLetters()

	o.Run("dead-letter", "retry", retried).WaitExit(e2e.ExitOperator, testenv.Timeout)
	o.ExpectPrune(e2e.Pruned{})
	o.ExpectValue("4", copiesSQL)

	o.Exec(e2e.CorrectTopicsSQL)
	o.Succeed("dead-letter", "retry", retried)
	o.Succeed("dead-letter", "discard", discarded, "--yes")
	o.DeliverAll()

	o.Succeed("prune", "--retention", "1h")
	o.Prune(e2e.ExitOK, "--dry-run")
	o.ExpectValue("4", copiesSQL)

	o.Prune(e2e.ExitOK)
	o.ExpectValue("0", copiesSQL)
	o.ExpectOutput("removed by retention", "dead-letter", "show", discarded)
}

// The standby server has the rows of some held events, but not the record that they are held. From
// PostgreSQL 17, it also has a synchronized slot.
func TestPromotionKeepsHeldEventsInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t))
	f := p.StartStreaming()
	insertUnversioned(p.Outbox, "a", 1)
	insertHold(p.Outbox, "a", 3)
	p.DeliverAllButDeadLetters()
	p.WaitStandby()
	f.Stop()

	insertUnversioned(p.Outbox, "a", 3)
	insertUnversioned(p.Outbox, "other", 2)
	p.FailOverLagging(func() {
		lagging := p.StartStreaming()
		p.WaitStored(3)
		lagging.Kill()
	})

	insertUnversioned(p.Outbox, "a", 2)
	p.StartStreaming()
	insertUnversioned(p.Outbox, "a", 2)
	p.DeliverAllButDeadLetters()

	flowing := slices.Concat(p.IDsOf("a")[:1], p.IDsOf("other"))
	e2e.ExpectIDs(t, p.PublishedIDs(), flowing)

	p.Exec(e2e.CorrectTopicsSQL)
	p.Succeed("dead-letter", "retry", "--all")
	insertUnversioned(p.Outbox, "a", 1)
	p.DeliverAll()
	e2e.ExpectIDs(t, p.PublishedIDs(), slices.Concat(flowing, p.IDsOf("a")[1:]))
}

// prepareHoldAndSlotCopy leaves a dead letter of the aggregate "a" on both servers, and gives the standby server a copy of
// the slot. It returns with no forwarder running.
func prepareHoldAndSlotCopy(p *e2e.Pair) {
	p.TB.Helper()

	f := p.StartStreaming()
	insertHold(p.Outbox, "a", 0)
	p.DeliverAllButDeadLetters()
	f.Stop()

	// A slot is written to disk when it is advanced by hand.
	p.AdvanceSlot()
	p.CopySlot()
}

// The failover loses the record of the held event, and a consumer has removed the message before the newest one.
// The next leader must not conclude that the held event was published and removed too.
func TestPromotionLosesNoHeldEventOfAWorkQueue(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t), e2e.DefinedWith("--no-failover"))
	p.RecreateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.WorkQueuePolicy })
	prepareHoldAndSlotCopy(p)

	held := p.InsertEvent("a", "{}")
	consumed := p.InsertEvent("other", "{}")
	newest := p.InsertEvent("other", "{}")

	p.FailOverUnsynchronized(func() {
		lagging := p.StartStreaming()
		p.WaitLastSequence(2)
		lagging.Kill()
	})

	p.Consume([]string{consumed})
	p.Succeed("dead-letter", "discard", "--all", "--yes")

	p.StartStreaming()
	p.DeliverAll()

	// Either event may have had the removed message, so both are published.
	p.ExpectFetched("worker", []string{newest, held, consumed})
}

// This time, the promoted slot has passed the consumed event, so the held event is the only one that could account for
// the removed message.
func TestPromotedSlotHidesNoHeldEvent(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t), e2e.DefinedWith("--no-failover"))
	p.RecreateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.WorkQueuePolicy })
	prepareHoldAndSlotCopy(p)

	consumed := p.InsertEvent("other", "{}")
	passedLSN := p.Value("SELECT pg_current_wal_lsn()::text")
	held := p.InsertEvent("a", "{}")
	p.InsertEvent("other", "{}")

	p.FailOverUnsynchronized(func() {
		lagging := p.StartStreaming()
		p.WaitLastSequence(2)
		lagging.Kill()
	})

	// Patroni advances the slot of a standby server in this way.
	p.Query("SELECT pg_replication_slot_advance($1, $2::text::pg_lsn)::text", p.Slot, passedLSN)
	p.Consume([]string{consumed})

	p.StartStreaming()
	p.ExpectValue(held, "SELECT coalesce(max(event_id), '') FROM "+e2e.DeadLetterTable+" WHERE reason_code = 'held'")
}

// The failover loses the record that an event was held and released. The stream then loses its message, so the event
// is queued at the position of its release, and the slot sends it too.
func TestPromotionAndRollbackRepeatNoReleasedEvent(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := e2e.NewPair(t, testenv.SharedNATS(t), e2e.DefinedWith("--no-failover"))
	prepareHoldAndSlotCopy(p)
	p.InsertEvent("a", "{}")
	p.Exec(e2e.CorrectTopicsSQL)

	p.FailOverUnsynchronized(func() {
		lagging := p.StartStreaming()
		p.Succeed("dead-letter", "retry", "--all")
		p.WaitStored(2)
		lagging.Kill()
	})

	// This leader stores the receipts of both messages. The slot then falls back, as it does in a crash.
	p.Query("SELECT pg_copy_logical_replication_slot($1, $2)::text", p.Slot, p.Slot+"_copy")
	f := p.StartStreaming()
	p.DeliverAll()
	f.Kill()

	p.DropSlot()
	p.Query("SELECT pg_copy_logical_replication_slot($1, $2)::text", p.Slot+"_copy", p.Slot)

	p.RecreateStream(e2e.ShortWindow)
	p.Succeed("recover")

	p.StartStreaming()
	p.DeliverAll()
	e2e.ExpectIDs(t, p.PublishedIDs(), p.Rows())
}
