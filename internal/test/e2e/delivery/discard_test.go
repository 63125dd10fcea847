package delivery

import (
	"errors"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// newOutboxWithHold returns an outbox without a forwarder, in which one dead letter holds one event.
func newOutboxWithHold(t *testing.T) (o *e2e.Outbox, poison, held string) {
	t.Helper()

	o = e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()

	poison = insertHold(o, "a", 1)
	o.DeliverAllButDeadLetters()
	f.Stop()

	return o, poison, o.IDsOf("a")[1]
}

func TestFailedRetryKeepsItsNumber(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o, poison, _ := newOutboxWithHold(t)
	o.StartStreaming()

	for range 2 {
		e2e.ExpectError(t, o.Run("dead-letter", "retry", "--number", "1"), e2e.ExitOperator, "dead letter 1:", "--number 1 ")
	}

	shown := e2e.DocumentOf[map[string]any](o, e2e.ExitOK, "dead-letter", "show", "--number", "1")
	if shown["event_id"] != poison || shown["id"] != 1.0 || shown["attempts"] != 3.0 {
		t.Errorf("dead letter 1 is %v, want the third attempt of %s", shown, poison)
	}
}

func TestRetryOfADiscardedEventFails(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o, _, held := newOutboxWithHold(t)
	o.Exec(e2e.CorrectTopicsSQL)

	retry := o.Run("dead-letter", "retry", "--all")
	o.ExpectValue("true", "SELECT bool_and(is_queued)::text FROM "+e2e.DeadLetterTable)
	o.Succeed("dead-letter", "discard", "--all", "--yes")

	o.StartStreaming()
	e2e.ExpectError(t, retry, e2e.ExitOperator, "discarded in the meantime", "replay")
	e2e.ExpectIDs(t, o.PublishedIDs(), []string{held})
}

func TestDiscardIsRefusedOnceTheRetryHasBegun(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o, poison, held := newOutboxWithHold(t)
	o.Exec(e2e.CorrectTopicsSQL)
	o.InsertEvent("other", "{}")
	o.UpdateStream(e2e.RejectAfter(1))

	// The full stream keeps the leader from finishing the release.
	o.StartStreaming()
	o.Run("dead-letter", "retry", "--all", "--timeout", "100ms").WaitExit(e2e.ExitFailed, testenv.Timeout)
	o.ExpectValue("1", "SELECT count(*)::text FROM outbox_cdc.outbox_request WHERE last_position IS NOT NULL")

	for _, id := range []string{poison, held} {
		e2e.ExpectError(t, o.Run("dead-letter", "discard", id, "--yes"), e2e.ExitFailed, "on its way", "status")
	}

	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxMsgs = -1 })
	o.DeliverAll()
	e2e.ExpectIDs(t, o.PublishedIDs(), append(o.IDsOf("other"), poison, held))
}

func TestDiscardOutlastsAWaitingReplay(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o, poison, held := newOutboxWithHold(t)
	o.Exec(e2e.CorrectTopicsSQL)

	o.Succeed("replay", "--event-id", poison)
	o.ExpectOutput("a failover can undo it", "dead-letter", "discard", "--all", "--yes")

	o.StartStreaming()
	o.DeliverAll()
	e2e.ExpectIDs(t, o.PublishedIDs(), []string{held})
}

func TestErasedDiscardIsNotSentAgainByTheSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("before", 1)
	o.Query("SELECT pg_copy_logical_replication_slot($1, $2)::text", o.Slot, o.Slot+"_copy")

	f := o.StartStreaming()
	insertHold(o, "a", 0)
	o.DeliverAllButDeadLetters()
	o.Succeed("dead-letter", "discard", "--all", "--yes")
	o.DeliverAll()
	f.Stop()

	o.Exec("DELETE FROM outbox WHERE aggregate_id = 'a'", "DELETE FROM "+e2e.DeadLetterTable)
	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.Subjects = append(cfg.Subjects, "elsewhere") })

	// The slot falls back, as it does in a crash.
	o.DropSlot()
	o.Query("SELECT pg_copy_logical_replication_slot($1, $2)::text", o.Slot+"_copy", o.Slot)
	o.Query("SELECT pg_drop_replication_slot($1)::text", o.Slot+"_copy")

	o.StartStreaming()
	o.DeliverAll()
	o.ExpectAll()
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
	o.StartStreaming()
	o.Succeed("dead-letter", "discard", "--all", "--yes")
	o.DeliverAll()
	o.Exec(e2e.CorrectTopicsSQL)

	// One dead letter has an aggregate with a delivered and a held event, and the other has no aggregate.
	delivered := o.InsertEvent("b", "{}")
	insertHold(o, "b", 1)
	o.InsertEvent("", "{}", "elsewhere")
	o.DeliverAllButDeadLetters()

	if got := e2e.DocumentOf[counts](o, e2e.ExitOK, "replay", "--since", "1h"); got != (counts{Queued: 1, Discarded: 1, Blocked: 4}) {
		t.Errorf("the replay of a range reports %+v", got)
	}

	o.ExpectOutput("left out 1 discarded event", "replay", "--aggregate", "order/a", "--dry-run")
	o.DeliverAllButDeadLetters()
	e2e.ExpectIDs(t, o.PublishedIDs(), []string{held, delivered, held})

	o.Succeed("replay", "--event-id", poison)
	o.DeliverAllButDeadLetters()

	o.RecreateStream(e2e.ShortWindow)
	o.Succeed("recover")
	o.WaitStored(4)
	e2e.ExpectIDs(t, o.PublishedIDs(), []string{held, delivered, held, poison})
}

// The event has been delivered, and only its replay has become a dead letter.
func TestRefillLeavesOutADiscardedEvent(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartStreaming()

	discarded := o.InsertEvent("a", "{}")
	kept := o.InsertEvent("a", "{}")
	o.DeliverAll()

	o.Exec("UPDATE outbox SET topic = 'elsewhere'")
	o.Succeed("replay", "--event-id", discarded)
	o.Succeed("replay", "--event-id", discarded)
	o.DeliverAllButDeadLetters()

	o.Exec(e2e.CorrectTopicsSQL)
	o.Succeed("dead-letter", "discard", "--number", "1", "--yes")
	o.DeliverAll()
	e2e.ExpectIDs(t, o.PublishedIDs(), []string{discarded, kept})

	o.RecreateStream(e2e.ShortWindow)
	o.Succeed("recover")
	o.DeliverAll()
	e2e.ExpectIDs(t, o.PublishedIDs(), []string{kept})
}

func TestDeletedDeadLetterStaysUntilItsRowIsGone(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o, poison, held := newOutboxWithHold(t)

	if _, err := testenv.TryQuery(t.Context(), o.DatabaseURL, "TRUNCATE "+e2e.DeadLetterTable); err == nil {
		t.Fatal("the open dead letters can be truncated")
	}

	// A new leader looks for deleted dead letters at once, and requests a release.
	o.Exec("DELETE FROM " + e2e.DeadLetterTable + " WHERE event_id = '" + poison + "'")
	o.StartStreaming()
	o.DeliverAllButDeadLetters()
	o.WaitVerdict("dead-letters", e2e.ExitOperator)
	e2e.ExpectIDs(t, o.PublishedIDs(), nil)

	o.Exec("DELETE FROM outbox WHERE event_id = '" + poison + "'")
	testenv.Eventually(t, time.Minute, func() error {
		if len(o.Published()) == 0 {
			return errors.New("the held event is not released")
		}

		return nil
	})

	o.DeliverAll()
	e2e.ExpectIDs(t, o.PublishedIDs(), []string{held})
	o.ExpectValue("0", "SELECT count(event)::text FROM "+e2e.DeadLetterTable+" WHERE event_id = '"+poison+"'")
}

func TestDiscardSparesANewTablesRowWithTheSameID(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(e2e.CreateSerialTableSQL))
	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxMsgSize = 2048 })

	f := o.StartStreaming()
	o.InsertPaddedTx("former", 1, 3000)
	o.DeliverAllButDeadLetters()
	f.Stop()

	o.Exec("DROP TABLE outbox", e2e.CreateSerialTableSQL)
	o.Insert("new", 1)
	o.PublishTable()
	o.Start().WaitLog("table replaced")

	o.Succeed("dead-letter", "discard", "--all", "--yes")
	o.Succeed("recover")
	o.DeliverAll()
	e2e.ExpectIDs(t, o.PublishedIDs(), o.Query("SELECT event_id::text FROM outbox"))
}

func TestDiscardOfATextIDOutlastsItsTable(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t),
		e2e.WithTable("CREATE TABLE outbox (event_id text PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload jsonb, topic text)"))

	f := o.StartStreaming()
	o.Exec("INSERT INTO outbox VALUES ('discarded', 'order', 'a', 'placed', '{}', 'elsewhere')")
	o.DeliverAllButDeadLetters()
	o.Succeed("dead-letter", "discard", "--all", "--yes")
	o.DeliverAll()
	f.Stop()

	o.Exec(e2e.CorrectTopicsSQL, "CREATE TABLE successor (LIKE outbox INCLUDING ALL)", "INSERT INTO successor SELECT * FROM outbox",
		"DROP TABLE outbox", "ALTER TABLE successor RENAME TO outbox")
	o.PublishTable()
	o.Start().WaitLog("table replaced")

	o.Succeed("recover")
	o.DeliverAll()
	e2e.ExpectIDs(t, o.PublishedIDs(), nil)
}

func TestAggregateTypeMayContainASlash(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartStreaming()
	o.Exec("SELECT outbox_append('a/b', 'c', 'placed')", "SELECT outbox_append('a/b', 'c', 'paid', topic => 'elsewhere')")
	o.DeliverAllButDeadLetters()

	o.ExpectOutput("1 open", "dead-letter", "list", "--aggregate", "a/b/c")
	o.ExpectStates([]string{"delivered", "dead-letter"}, "--aggregate", "a/b/c")
	o.Succeed("dead-letter", "discard", "--aggregate", "a/b/c", "--yes")
	o.ExpectOutput("queued 1 of 2", "replay", "--aggregate", "a/b/c")
}
