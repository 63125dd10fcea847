package e2e

import (
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const correctTopicsSQL = "UPDATE outbox SET topic = NULL"

// insertUnversioned is like insert, but can be repeated for an aggregate. The payloads count from 1.
func (o *outbox) insertUnversioned(aggregate string, n int) {
	o.tb.Helper()

	for i := range n {
		o.insertEvent(aggregate, strconv.Itoa(i+1))
	}
}

// insertHold inserts a poison event, whose ID it returns, and n later events of the same aggregate.
func (o *outbox) insertHold(aggregate string, n int) string {
	o.tb.Helper()

	poison := o.insertEvent(aggregate, `"private"`, "elsewhere")
	o.insertUnversioned(aggregate, n)

	return poison
}

func TestDeadLetterHoldsOnlyItsAggregate(t *testing.T) {
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.insertUnversioned("a", 1)
	o.insertHold("a", 1)
	o.insertUnversioned("other", 5)
	o.deliverAllButDeadLetters()

	f.Kill()
	o.insertUnversioned("a", 1)
	o.insertUnversioned("other", 5)
	o.startStreaming()
	o.deliverAllButDeadLetters()

	flowing := slices.Concat(o.idsOf("a")[:1], o.idsOf("other"))
	expectIDs(t, o.publishedIDs(), flowing)

	// A failed retry neither releases the held events nor copies them again.
	expectError(t, o.run("dead-letter", "retry", "--all"), exitOperator, "order/a.*subject-not-in-stream", "dead-letter retry")
	o.insertUnversioned("a", 1)
	o.deliverAllButDeadLetters()
	expectIDs(t, o.publishedIDs(), flowing)
	o.expectValue("3", "SELECT count(*) FROM outbox_cdc.outbox_dead_letter WHERE reason_code = 'held'")

	o.exec(correctTopicsSQL)
	o.succeed("dead-letter", "retry", "--all")
	o.insertUnversioned("a", 1)
	o.deliverAll()
	expectIDs(t, o.publishedIDs(), slices.Concat(flowing, o.idsOf("a")[1:]))

	o.insertHold("a", 1)
	o.deliverAllButDeadLetters()
	o.succeed("dead-letter", "discard", "--all", "--yes")
	o.insertUnversioned("a", 1)
	o.deliverAll()

	ids := o.idsOf("a")
	expectIDs(t, o.publishedIDs(), slices.Concat(flowing, ids[1:6], ids[7:]))
	o.succeed("verify")
}

func TestDeadLettersAreNeverGreen(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.exec("SELECT outbox_append('order', n::text, 'placed', topic => 'elsewhere') FROM generate_series(1, 500) n")
	o.insert("1", 2)
	o.insertUnversioned("other", 10)

	for _, command := range []string{"wait", "status", "verify"} {
		expectError(t, o.run(command), exitOperator, "500", "dead-letter retry")
		expectIDs(t, o.publishedIDs(), o.idsOf("other"))
	}

	if got := o.waitVerdict("dead-letters", exitOperator); got.DeadLetters != 500 || got.HeldEvents != 2 {
		t.Errorf("status: %+v, want 500 dead letters and 2 held events", got)
	}

	status := o.run("status")
	status.WaitExit(exitOperator, testenv.Timeout)

	firstLines, _, _ := strings.Cut(status.Stdout(), "\n\n")
	expectContains(t, firstLines, "order/1 ", "subject-not-in-stream")

	o.expectStates([]string{"dead-letter", "held", "held"}, "--aggregate", "order/1")
	f.waitMetric("outbox_cdc_dead_letters", 500)
	f.waitMetric("outbox_cdc_held_events", 2)
	f.waitReady()
}

func TestRetryReportsItsOutcome(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t, "max_payload: 64KB")
	o := newOutbox(t, server.URL())
	f := o.startStreaming()
	o.insertEvent("a", jsonString(100_000))
	o.insertUnversioned("a", 1)
	o.deliverAllButDeadLetters()
	expectError(t, o.run("dead-letter", "retry", "--all"), exitOperator, "message-too-large", "max_payload")

	// A reload does not announce the new limit to connected clients.
	server.Reload("max_payload: 128KB")
	o.succeed("dead-letter", "retry", "--all")
	expectIDs(t, o.publishedIDs(), o.rows())

	// This time, the row is corrected instead, while no forwarder runs.
	o.insertEvent("a", jsonString(200_000))
	o.insertUnversioned("a", 1)
	o.deliverAllButDeadLetters()
	f.stop()

	o.exec("UPDATE outbox SET payload = '{}'")
	expectError(t, o.run("dead-letter", "retry", "--all", "--timeout", "100ms"), exitFailed, "still queued", "outbox-cdc")

	o.insertUnversioned("a", 1)
	o.startStreaming()
	o.deliverAll()
	expectIDs(t, o.publishedIDs(), o.rows())
}

func TestSelectorsSpareHeldEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startStreaming()

	var poison []string
	for i, aggregate := range []string{"a", "b", "c", "d", "e"} {
		poison = append(poison, o.insertHold(aggregate, i+1))
	}

	o.deliverAllButDeadLetters()
	o.expectListedDeadLetters(poison...)
	o.expectOutput("order/b", "dead-letter", "show", "--event-id", poison[1])

	for _, selector := range []string{"--aggregate=order/b", "--event-id=" + poison[1]} {
		got := documentOf[deadLetters](o, exitOK, "dead-letter", "list", selector).DeadLetters
		if len(got) != 1 || got[0].Held != 2 {
			t.Errorf("list %s: %+v, want one dead letter that holds 2 events", selector, got)
		}
	}

	o.exec(correctTopicsSQL)
	o.succeed("dead-letter", "retry", "--event-id", poison[0])
	o.succeed("dead-letter", "retry", "--aggregate", "order/b")

	for _, selector := range []string{"--event-id=" + poison[2], "--aggregate=order/d", "--all"} {
		o.expectOutput("discarded 1 dead letter", "dead-letter", "discard", selector, "--yes")
	}

	o.deliverAll()
	expectIDs(t, o.publishedIDs(), slices.DeleteFunc(o.rows(), func(id string) bool { return slices.Contains(poison[2:], id) }))
}

func TestHeldEventsOutliveTheirRows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), definedWith("--format", "payload"))
	o.startStreaming()
	o.insertHold("a", 5)
	o.deliverAllButDeadLetters()

	ids := o.rows()
	o.exec(correctTopicsSQL, "DELETE FROM outbox WHERE payload::text IN ('2', '3', '5')")
	o.succeed("dead-letter", "retry", "--all")
	o.deliverAll()
	expectIDs(t, o.publishedIDs(), ids)

	if got := string(o.published()[3].Data); got != "3" {
		t.Errorf("the third held event has the body %q", got)
	}
}

func TestPruneRemovesOnlyResolvedPayloads(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const copiesSQL = "SELECT count(event) FROM " + deadLetterTable

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startStreaming()
	retried := o.insertHold("a", 1)
	discarded := o.insertHold("b", 0)
	o.deliverAllButDeadLetters()

	o.run("dead-letter", "retry", retried).WaitExit(exitOperator, testenv.Timeout)
	o.expectPrune(pruned{})
	o.expectValue("4", copiesSQL)

	o.exec(correctTopicsSQL)
	o.succeed("dead-letter", "retry", retried)
	o.succeed("dead-letter", "discard", discarded, "--yes")
	o.deliverAll()

	o.succeed("prune", "--retention", "1h")
	o.prune(exitOK, "--dry-run")
	o.expectValue("4", copiesSQL)

	o.prune(exitOK)
	o.expectValue("0", copiesSQL)
	o.expectOutput("removed by retention", "dead-letter", "show", discarded)
}

// The standby server has the rows of some held events, but not the record that they are held. From
// PostgreSQL 17, it also has a synchronized slot.
func TestPromotionKeepsHeldEventsInOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := newPair(t, testenv.SharedNATS(t))
	f := p.startStreaming()
	p.insertUnversioned("a", 1)
	p.insertHold("a", 3)
	p.deliverAllButDeadLetters()
	p.waitStandby()
	f.stop()

	p.insertUnversioned("a", 3)
	p.insertUnversioned("other", 2)
	p.failOverLagging(func() {
		lagging := p.startStreaming()
		p.waitStored(3)
		lagging.Kill()
	})

	p.insertUnversioned("a", 2)
	p.startStreaming()
	p.insertUnversioned("a", 2)
	p.deliverAllButDeadLetters()

	flowing := slices.Concat(p.idsOf("a")[:1], p.idsOf("other"))
	expectIDs(t, p.publishedIDs(), flowing)

	p.exec(correctTopicsSQL)
	p.succeed("dead-letter", "retry", "--all")
	p.insertUnversioned("a", 1)
	p.deliverAll()
	expectIDs(t, p.publishedIDs(), slices.Concat(flowing, p.idsOf("a")[1:]))
}

// prepareHoldAndSlotCopy leaves a dead letter of the aggregate "a" on both servers, and gives the standby server a copy of
// the slot. It returns with no forwarder running.
func (p *pair) prepareHoldAndSlotCopy() {
	p.tb.Helper()

	f := p.startStreaming()
	p.insertHold("a", 0)
	p.deliverAllButDeadLetters()
	f.stop()

	// A slot is written to disk when it is advanced by hand.
	p.advanceSlot()
	p.copySlot()
}

// The failover loses the record of the held event, and a consumer has removed the message before the newest one.
// The next leader must not conclude that the held event was published and removed too.
func TestPromotionLosesNoHeldEventOfAWorkQueue(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := newPair(t, testenv.SharedNATS(t), definedWith("--no-failover"))
	p.recreateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.WorkQueuePolicy })
	p.prepareHoldAndSlotCopy()

	held := p.insertEvent("a", "{}")
	consumed := p.insertEvent("other", "{}")
	newest := p.insertEvent("other", "{}")

	p.failOverUnsynchronized(func() {
		lagging := p.startStreaming()
		p.waitLastSequence(2)
		lagging.Kill()
	})

	p.consume([]string{consumed})
	p.succeed("dead-letter", "discard", "--all", "--yes")

	p.startStreaming()
	p.deliverAll()

	// Either event may have had the removed message, so both are published.
	p.expectFetched("worker", []string{newest, held, consumed})
}

// This time, the promoted slot has passed the consumed event, so the held event is the only one that could account for
// the removed message.
func TestPromotedSlotHidesNoHeldEvent(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := newPair(t, testenv.SharedNATS(t), definedWith("--no-failover"))
	p.recreateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.WorkQueuePolicy })
	p.prepareHoldAndSlotCopy()

	consumed := p.insertEvent("other", "{}")
	passedLSN := p.value("SELECT pg_current_wal_lsn()::text")
	held := p.insertEvent("a", "{}")
	p.insertEvent("other", "{}")

	p.failOverUnsynchronized(func() {
		lagging := p.startStreaming()
		p.waitLastSequence(2)
		lagging.Kill()
	})

	// Patroni advances the slot of a standby server in this way.
	p.query("SELECT pg_replication_slot_advance($1, $2::text::pg_lsn)::text", p.slot, passedLSN)
	p.consume([]string{consumed})

	p.startStreaming()
	p.expectValue(held, "SELECT coalesce(max(event_id), '') FROM "+deadLetterTable+" WHERE reason_code = 'held'")
}

// The failover loses the record that an event was held and released. The stream then loses its message, so the event
// is queued at the position of its release, and the slot sends it too.
func TestPromotionAndRollbackRepeatNoReleasedEvent(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	p := newPair(t, testenv.SharedNATS(t), definedWith("--no-failover"))
	p.prepareHoldAndSlotCopy()
	p.insertEvent("a", "{}")
	p.exec(correctTopicsSQL)

	p.failOverUnsynchronized(func() {
		lagging := p.startStreaming()
		p.succeed("dead-letter", "retry", "--all")
		p.waitStored(2)
		lagging.Kill()
	})

	// This leader stores the receipts of both messages. The slot then falls back, as it does in a crash.
	p.query("SELECT pg_copy_logical_replication_slot($1, $2)::text", p.slot, p.slot+"_copy")
	f := p.startStreaming()
	p.deliverAll()
	f.Kill()

	p.dropSlot()
	p.query("SELECT pg_copy_logical_replication_slot($1, $2)::text", p.slot+"_copy", p.slot)

	p.recreateStream(shortWindow)
	p.succeed("recover")

	p.startStreaming()
	p.deliverAll()
	expectIDs(t, p.publishedIDs(), p.rows())
}
