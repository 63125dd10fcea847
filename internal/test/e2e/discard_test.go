package e2e

import (
	"errors"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// newOutboxWithHold returns an outbox without a forwarder, in which one dead letter holds one event.
func newOutboxWithHold(t *testing.T) (o *outbox, poison, held string) {
	t.Helper()

	o = newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()

	poison = o.insertHold("a", 1)
	o.deliverAllButDeadLetters()
	f.stop()

	return o, poison, o.idsOf("a")[1]
}

func TestFailedRetryKeepsItsNumber(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o, poison, _ := newOutboxWithHold(t)
	o.startStreaming()

	for range 2 {
		expectError(t, o.run("dead-letter", "retry", "--number", "1"), exitOperator, "dead letter 1:", "--number 1 ")
	}

	shown := documentOf[map[string]any](o, exitOK, "dead-letter", "show", "--number", "1")
	if shown["event_id"] != poison || shown["id"] != 1.0 || shown["attempts"] != 3.0 {
		t.Errorf("dead letter 1 is %v, want the third attempt of %s", shown, poison)
	}
}

func TestRetryOfADiscardedEventFails(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o, _, held := newOutboxWithHold(t)
	o.exec(correctTopicsSQL)

	retry := o.run("dead-letter", "retry", "--all")
	o.expectValue("true", "SELECT bool_and(is_queued)::text FROM "+deadLetterTable)
	o.succeed("dead-letter", "discard", "--all", "--yes")

	o.startStreaming()
	expectError(t, retry, exitOperator, "discarded in the meantime", "replay")
	expectIDs(t, o.publishedIDs(), []string{held})
}

func TestDiscardIsRefusedOnceTheRetryHasBegun(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o, poison, held := newOutboxWithHold(t)
	o.exec(correctTopicsSQL)
	o.insertEvent("other", "{}")
	o.updateStream(rejectAfter(1))

	// The full stream keeps the leader from finishing the release.
	o.startStreaming()
	o.run("dead-letter", "retry", "--all", "--timeout", "100ms").WaitExit(exitFailed, testenv.Timeout)
	o.expectValue("1", "SELECT count(*)::text FROM outbox_cdc.outbox_request WHERE last_position IS NOT NULL")

	for _, id := range []string{poison, held} {
		expectError(t, o.run("dead-letter", "discard", id, "--yes"), exitFailed, "on its way", "status")
	}

	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxMsgs = -1 })
	o.deliverAll()
	expectIDs(t, o.publishedIDs(), append(o.idsOf("other"), poison, held))
}

func TestDiscardOutlastsAWaitingReplay(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o, poison, held := newOutboxWithHold(t)
	o.exec(correctTopicsSQL)

	o.succeed("replay", "--event-id", poison)
	o.expectOutput("a failover can undo it", "dead-letter", "discard", "--all", "--yes")

	o.startStreaming()
	o.deliverAll()
	expectIDs(t, o.publishedIDs(), []string{held})
}

func TestErasedDiscardIsNotSentAgainByTheSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("before", 1)
	o.query("SELECT pg_copy_logical_replication_slot($1, $2)::text", o.slot, o.slot+"_copy")

	f := o.startStreaming()
	o.insertHold("a", 0)
	o.deliverAllButDeadLetters()
	o.succeed("dead-letter", "discard", "--all", "--yes")
	o.deliverAll()
	f.stop()

	o.exec("DELETE FROM outbox WHERE aggregate_id = 'a'", "DELETE FROM "+deadLetterTable)
	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.Subjects = append(cfg.Subjects, "elsewhere") })

	// The slot falls back, as it does in a crash.
	o.dropSlot()
	o.query("SELECT pg_copy_logical_replication_slot($1, $2)::text", o.slot+"_copy", o.slot)
	o.query("SELECT pg_drop_replication_slot($1)::text", o.slot+"_copy")

	o.startStreaming()
	o.deliverAll()
	o.expectAll()
}

func TestOnlyAReplayByIDEndsADiscard(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	type counts struct {
		Queued    int
		Discarded int `json:"left_out_discarded"`
		Blocked   int `json:"left_out_blocked"`
	}

	o, poison, held := newOutboxWithHold(t)
	o.startStreaming()
	o.succeed("dead-letter", "discard", "--all", "--yes")
	o.deliverAll()
	o.exec(correctTopicsSQL)

	// One dead letter has an aggregate with a delivered and a held event, and the other has no aggregate.
	delivered := o.insertEvent("b", "{}")
	o.insertHold("b", 1)
	o.insertEvent("", "{}", "elsewhere")
	o.deliverAllButDeadLetters()

	if got := documentOf[counts](o, exitOK, "replay", "--since", "1h"); got != (counts{Queued: 1, Discarded: 1, Blocked: 4}) {
		t.Errorf("the replay of a range reports %+v", got)
	}

	o.expectOutput("left out 1 discarded event", "replay", "--aggregate", "order/a", "--dry-run")
	o.deliverAllButDeadLetters()
	expectIDs(t, o.publishedIDs(), []string{held, delivered, held})

	o.succeed("replay", "--event-id", poison)
	o.deliverAllButDeadLetters()

	o.recreateStream(shortWindow)
	o.succeed("recover")
	o.waitStored(4)
	expectIDs(t, o.publishedIDs(), []string{held, delivered, held, poison})
}

// The event has been delivered, and only its replay has become a dead letter.
func TestRefillLeavesOutADiscardedEvent(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startStreaming()

	discarded := o.insertEvent("a", "{}")
	kept := o.insertEvent("a", "{}")
	o.deliverAll()

	o.exec("UPDATE outbox SET topic = 'elsewhere'")
	o.succeed("replay", "--event-id", discarded)
	o.succeed("replay", "--event-id", discarded)
	o.deliverAllButDeadLetters()

	o.exec(correctTopicsSQL)
	o.succeed("dead-letter", "discard", "--number", "1", "--yes")
	o.deliverAll()
	expectIDs(t, o.publishedIDs(), []string{discarded, kept})

	o.recreateStream(shortWindow)
	o.succeed("recover")
	o.deliverAll()
	expectIDs(t, o.publishedIDs(), []string{kept})
}

func TestDeletedDeadLetterStaysUntilItsRowIsGone(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o, poison, held := newOutboxWithHold(t)

	if _, err := testenv.TryQuery(t.Context(), o.databaseURL, "TRUNCATE "+deadLetterTable); err == nil {
		t.Fatal("the open dead letters can be truncated")
	}

	// A new leader looks for deleted dead letters at once, and requests a release.
	o.exec("DELETE FROM " + deadLetterTable + " WHERE event_id = '" + poison + "'")
	o.startStreaming()
	o.deliverAllButDeadLetters()
	o.waitVerdict("dead-letters", exitOperator)
	expectIDs(t, o.publishedIDs(), nil)

	o.exec("DELETE FROM outbox WHERE event_id = '" + poison + "'")
	testenv.Eventually(t, time.Minute, func() error {
		if len(o.published()) == 0 {
			return errors.New("the held event is not released")
		}

		return nil
	})

	o.deliverAll()
	expectIDs(t, o.publishedIDs(), []string{held})
	o.expectValue("0", "SELECT count(event)::text FROM "+deadLetterTable+" WHERE event_id = '"+poison+"'")
}

func TestDiscardSparesANewTablesRowWithTheSameID(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), withTable(createSerialTableSQL))
	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxMsgSize = 2048 })

	f := o.startStreaming()
	o.insertPaddedTx("former", 1, 3000)
	o.deliverAllButDeadLetters()
	f.stop()

	o.exec("DROP TABLE outbox", createSerialTableSQL)
	o.insert("new", 1)
	o.publishTable()
	o.start().waitLog("table replaced")

	o.succeed("dead-letter", "discard", "--all", "--yes")
	o.succeed("recover")
	o.deliverAll()
	expectIDs(t, o.publishedIDs(), o.query("SELECT event_id::text FROM outbox"))
}

func TestDiscardOfATextIDOutlastsItsTable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t),
		withTable("CREATE TABLE outbox (event_id text PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload jsonb, topic text)"))

	f := o.startStreaming()
	o.exec("INSERT INTO outbox VALUES ('discarded', 'order', 'a', 'placed', '{}', 'elsewhere')")
	o.deliverAllButDeadLetters()
	o.succeed("dead-letter", "discard", "--all", "--yes")
	o.deliverAll()
	f.stop()

	o.exec(correctTopicsSQL, "CREATE TABLE successor (LIKE outbox INCLUDING ALL)", "INSERT INTO successor SELECT * FROM outbox",
		"DROP TABLE outbox", "ALTER TABLE successor RENAME TO outbox")
	o.publishTable()
	o.start().waitLog("table replaced")

	o.succeed("recover")
	o.deliverAll()
	expectIDs(t, o.publishedIDs(), nil)
}

func TestAggregateTypeMayContainASlash(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startStreaming()
	o.exec("SELECT outbox_append('a/b', 'c', 'placed')", "SELECT outbox_append('a/b', 'c', 'paid', topic => 'elsewhere')")
	o.deliverAllButDeadLetters()

	o.expectOutput("1 open", "dead-letter", "list", "--aggregate", "a/b/c")
	o.expectStates([]string{"delivered", "dead-letter"}, "--aggregate", "a/b/c")
	o.succeed("dead-letter", "discard", "--aggregate", "a/b/c", "--yes")
	o.expectOutput("queued 1 of 2", "replay", "--aggregate", "a/b/c")
}
