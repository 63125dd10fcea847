package commands

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestShowFollowsEventsThroughEachState(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	aggregate := []string{"--aggregate", "order/42"}

	o.Insert("42", 3)
	o.Insert("other", 1)
	poison := o.InsertEvent("42", `"private"`, "elsewhere")
	o.ExpectStates([]string{"waiting", "waiting", "waiting", "waiting"}, aggregate...)

	o.DeliverAndStop("other", 0)
	ids := o.IDsOf("42")

	if err := o.OpenStream().DeleteMsg(t.Context(), 2); err != nil {
		t.Fatal(err)
	}

	events := o.ExpectStates([]string{"delivered", "missing", "delivered", "dead-letter"}, aggregate...)
	if third := events[2]; third.EventID != ids[2] || third.Sequence != 3 || third.Position != o.Published()[1].Header.Get("Outbox-Position") {
		t.Errorf("the third event is %+v", third)
	}
	if !strings.Contains(events[3].Hint, "dead-letter retry --number 1") {
		t.Errorf("the hint for the dead letter is %q", events[3].Hint)
	}

	o.ExpectStates([]string{"delivered", "dead-letter"}, "--aggregate", "order/42", "--limit", "2")
	o.ExpectOutput("--limit shows more", "show", "--aggregate", "order/42", "--limit", "2")
	o.ExpectOutput("order/42", "dead-letter", "list")

	o.Succeed("dead-letter", "discard", poison, "--yes")
	o.Succeed("replay", "--event-id", ids[1])
	o.ExpectStates([]string{"delivered", "waiting", "delivered", "skipped"}, aggregate...)

	// An update hides when the row was inserted, and a deleted row leaves only its receipt and its message.
	o.Exec("UPDATE outbox SET headers = '{}' WHERE event_id = '"+ids[2]+"'", "DELETE FROM outbox WHERE event_id = '"+ids[0]+"'")

	events = o.ExpectStates([]string{"delivered", "delivered"}, "--event-id", strings.ToUpper(ids[2]), "--event-id", ids[0], "no such ID")
	if first := events[0]; first.AggregateID != "42" || first.EventType != "placed" || first.OccurredAt == "" {
		t.Errorf("the event without a row is %+v", first)
	}

	e2e.SkipByAdvancingSlot(o)
	gap := o.IDsOf("skipped")
	o.ExpectStates([]string{"missing", "missing", "missing"}, "--aggregate", "order/skipped")

	o.StartStreaming("--recover=false")
	o.WaitVerdict("missing", e2e.ExitOperator)
	o.Exec("DELETE FROM outbox WHERE aggregate_id = 'skipped'")
	o.Succeed("recover")
	o.ExpectStates([]string{"lost"}, gap[0])

	o.Accept("lost")
	o.ExpectAcceptedBy(gap[0])

	e2e.ExpectError(t, o.Run("show", "--aggregate", "order/none"), e2e.ExitOperator, "no event", "--event-id")
	e2e.ExpectError(t, o.Run("show"), e2e.ExitUsage, "either", "--help")
}

func TestShowTellsWhichConsumersHaveAcknowledged(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("42", 2)

	for _, cfg := range []jetstream.ConsumerConfig{
		{Durable: "idle"},
		{Durable: "late", DeliverPolicy: jetstream.DeliverNewPolicy},
		{Durable: "mail"},
		{Durable: "other", FilterSubject: o.Stream + ".invoice.>"},
		{Name: "ephemeral"},
	} {
		consumer, err := o.OpenStream().CreateConsumer(t.Context(), cfg)
		if err == nil && cfg.Durable == "mail" {
			var first jetstream.Msg
			if first, err = consumer.Next(); err == nil {
				err = first.DoubleAck(t.Context())
			}
		}
		if err != nil {
			t.Fatal(err)
		}
	}

	want := []string{
		`[{"Name":"idle","Acknowledged":false},{"Name":"late","Acknowledged":null},{"Name":"mail","Acknowledged":true}]`,
		`[{"Name":"idle","Acknowledged":false},{"Name":"late","Acknowledged":null},{"Name":"mail","Acknowledged":false}]`,
	}

	for i, event := range o.ExpectStates([]string{"delivered", "delivered"}, "--aggregate", "order/42") {
		if got, _ := json.Marshal(event.Consumers); string(got) != want[i] {
			t.Errorf("event %d has the consumers %s, want %s", i, got, want[i])
		}
	}

	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxMsgs = 1 })
	o.ExpectStates([]string{"delivered", "delivered"}, "--aggregate", "order/42")
}

func TestShowTellsRemovedMessagesFromConsumedOnes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(func(cfg *jetstream.StreamConfig) {
		cfg.MaxMsgs = 4
		cfg.Discard = jetstream.DiscardOld
	})

	consumer, err := o.OpenStream().CreateConsumer(t.Context(), jetstream.ConsumerConfig{Durable: "billing"})
	if err != nil {
		t.Fatal(err)
	}

	o.DeliverAndStop("42", 5)
	ids := o.Rows()

	// The consumer starts with the second message, because the first has made room.
	message, err := consumer.Next()
	if err == nil {
		err = message.DoubleAck(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}

	o.Exec("DELETE FROM outbox WHERE id = 2")

	if first := o.ExpectStates([]string{"delivered"}, "--event-id", ids[0])[0]; first.Consumers[0].Acknowledged != nil {
		t.Errorf("the discarded event is acknowledged: %t", *first.Consumers[0].Acknowledged)
	}
	o.ExpectStates([]string{"delivered"}, "--event-id", strings.ToUpper(ids[1]))

	// The command agrees with verify about a deleted message, and about a purge.
	if err := o.OpenStream().DeleteMsg(t.Context(), 4); err != nil {
		t.Fatal(err)
	}

	o.ExpectStates([]string{"missing"}, "--event-id", ids[3])
	o.Run("verify").WaitExit(e2e.ExitOperator, testenv.Timeout)

	o.Purge()
	o.ExpectStates([]string{"delivered", "delivered"}, "--event-id", ids[3], "--event-id", ids[4])
	o.Succeed("verify")
}

func TestShowDistinguishesRowsWithTheSameID(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '42', 'placed')"

	o := e2e.NewOutbox(t, testenv.SharedNATS(t),
		e2e.WithTable("CREATE TABLE outbox (event_id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload jsonb)"))

	f := o.StartStreaming()
	o.Exec(insert)
	o.WaitConfirmed()
	f.Stop()

	o.Exec("UPDATE outbox SET payload = '{}'")
	o.ExpectStates([]string{"delivered"}, "--event-id", "1")

	o.Exec("TRUNCATE outbox RESTART IDENTITY", insert)
	o.ExpectStates([]string{"waiting"}, "--event-id", "1")
}

func TestShowTakesNoAsynchronousCommitForAGap(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	settings := map[string]string{"synchronous_commit": "off", "wal_writer_delay": "3s"}
	o := e2e.NewOutboxOn(t, testenv.CopyPostgres(t, settings), testenv.SharedNATS(t))

	// Only the first commit wakes a WAL writer that has been idle.
	o.Insert("other", 1)
	o.Insert("42", 1)
	o.ExpectStates([]string{"waiting"}, "--aggregate", "order/42")
}

func TestShowFindsAWaitingEventWithoutARow(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Insert("42", 1)
	id := o.Rows()[0]
	o.Exec("DELETE FROM outbox")

	o.ExpectStates([]string{"waiting"}, "--event-id", id)
}

func TestShowCreditsNoConsumerWithARemovedMessage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.UpdateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.InterestPolicy })
	o.DeliverAndStop("42", 1)

	if _, err := o.OpenStream().CreateConsumer(t.Context(), jetstream.ConsumerConfig{Durable: "late"}); err != nil {
		t.Fatal(err)
	}

	if event := o.ExpectStates([]string{"delivered"}, "--aggregate", "order/42")[0]; event.Consumers[0].Acknowledged != nil {
		t.Errorf("the discarded event is acknowledged: %t", *event.Consumers[0].Acknowledged)
	}
}

// runHint runs the command that the hint of a failed one gives, and returns its output.
func runHint(o *e2e.Outbox, args ...string) string {
	o.TB.Helper()

	failed := o.Run(args...)
	failed.WaitExit(e2e.ExitOperator, testenv.Timeout)

	_, hint, _ := strings.Cut(failed.Stderr(), "hint: outbox-cdc ")
	if hint == "" {
		o.TB.Fatalf("%s hints at no command: %s", args, failed.Stderr())
	}

	hinted := o.Run(strings.Fields(hint)...)
	hinted.WaitExit(e2e.ExitOK, testenv.Timeout)

	return hinted.Stdout()
}

func TestMistakenEventIDGetsAWorkingHint(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	id := o.InsertEvent("42", "{}", "elsewhere")
	o.StartStreaming()
	o.DeliverAllButDeadLetters()

	for _, args := range [][]string{{"dead-letter", "show", "1"}, {"dead-letter", "discard", "1", "--yes"}} {
		if output := runHint(o, args...); !strings.Contains(output, id) {
			t.Errorf("the hint of %s does not show %s: %s", args, id, output)
		}
	}

	o.Exec("UPDATE outbox SET topic = NULL")
	runHint(o, "dead-letter", "retry", "1")
	o.WaitStored(1)
}

func TestShowNeedsNoFlag(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("42", 2)

	o.ExpectStates([]string{"delivered", "delivered"}, "order/42")
	o.ExpectStates([]string{"delivered"}, o.Rows()[0])

	const bothForms = "--aggregate TYPE/ID.*--event-id ID"

	e2e.ExpectError(t, o.Run("show", "order/43"), e2e.ExitOperator, "no event of aggregate order/43$", bothForms)
	e2e.ExpectError(t, o.Run("show", "42"), e2e.ExitOperator, `can have the ID "42"`, bothForms)
	e2e.ExpectError(t, o.Run("show", "00000000-0000-0000-0000-000000000000"), e2e.ExitOperator, "stream "+o.Stream, "--event-id ID")
}

func TestShowListsEveryMessageOfAnEvent(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.StartStreaming()
	o.Insert("42", 1)
	o.WaitConfirmed()
	id := o.Rows()[0]

	o.Succeed("replay", id)
	o.Succeed("wait")

	expectBothMessages := func() {
		t.Helper()

		got, _ := json.Marshal(o.ExpectStates([]string{"delivered"}, id)[0].Messages)
		if want := `[{"Sequence":1,"Republished":""},{"Sequence":2,"Republished":"replay"}]`; string(got) != want {
			t.Errorf("the messages are %s, want %s", got, want)
		}
	}

	expectBothMessages()
	o.ExpectOutput("sequence 2, published again by a replay", "show", id)

	// Pruning leaves only the messages, and the receipts of newer events.
	o.Insert("other", 1)
	o.Succeed("wait")
	o.Exec("DELETE FROM outbox WHERE aggregate_id = '42'")
	expectBothMessages()

	o.Exec("DELETE FROM outbox_cdc.outbox_receipt WHERE '" + id + "' = ANY (event_ids)")
	expectBothMessages()
}

func TestShowPrintsAConsumersDeadLetter(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	for name, table := range map[string]string{
		"uuid":   "CREATE TABLE outbox (event_id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text, event_type text, payload jsonb)",
		"serial": "CREATE TABLE outbox (event_id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload jsonb)",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(table))
			o.Succeed("migrate", "up", "--inbox")
			o.StartStreaming()

			o.RunInbox(inbox.Config{Name: "billing"}, func(_ context.Context, _ pgx.Tx, event inbox.Event) error {
				if event.AggregateID == "bad" {
					return inbox.Permanent(errors.New("no such customer"))
				}

				return nil
			})

			o.Exec("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', 'bad', 'placed'), ('order', 'good', 'placed')")

			for aggregate, want := range map[string]string{
				"order/bad":  "billing: consumer's dead letter in public.inbox_dead_letter: no such customer",
				"order/good": "billing: acknowledged (the consumer may have set the event aside)",
			} {
				testenv.Eventually(t, testenv.Timeout, func() error {
					shown := o.Run("show", aggregate)
					shown.WaitExit(e2e.ExitOK, testenv.Timeout)

					if !strings.Contains(shown.Stdout(), want) {
						return fmt.Errorf("show does not print %q: %s", want, shown.Stdout())
					}

					return nil
				})
			}
		})
	}
}

func TestShowWithoutNATSPrintsWhatPostgreSQLKnows(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	server := testenv.NATS(t)
	o := e2e.NewOutbox(t, server.URL())
	o.DeliverAndStop("42", 1)
	o.InsertEvent("42", "{}")

	expectShown := func(exitCode int, cause string) {
		t.Helper()

		events := e2e.DocumentOf[struct{ Events []e2e.ShownEvent }](o, exitCode, "show", "--aggregate", "order/42").Events
		if len(events) != 2 || events[0].State != "delivered" || events[0].Sequence != 1 || events[1].State != "waiting" {
			t.Errorf("got %+v, want a delivered and a waiting event", events)
		}

		e2e.ExpectError(t, o.Run("show", "--aggregate", "order/none"), exitCode, "no event.*"+cause, ".")
	}

	testenv.DeleteStream(t, testenv.JetStream(t, o.NATSURL), o.Stream)
	expectShown(e2e.ExitOperator, "does not exist")

	server.Stop()
	expectShown(e2e.ExitFailed, "NATS")
}
