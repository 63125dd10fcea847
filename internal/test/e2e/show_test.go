package e2e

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
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestShowFollowsEventsThroughEachState(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	aggregate := []string{"--aggregate", "order/42"}

	o.insert("42", 3)
	o.insert("other", 1)
	poison := o.insertEvent("42", `"private"`, "elsewhere")
	o.expectStates([]string{"waiting", "waiting", "waiting", "waiting"}, aggregate...)

	o.deliverAndStop("other", 0)
	ids := o.idsOf("42")

	if err := o.openStream().DeleteMsg(t.Context(), 2); err != nil {
		t.Fatal(err)
	}

	events := o.expectStates([]string{"delivered", "missing", "delivered", "dead-letter"}, aggregate...)
	if third := events[2]; third.EventID != ids[2] || third.Sequence != 3 || third.Position != o.published()[1].Header.Get("Outbox-Position") {
		t.Errorf("the third event is %+v", third)
	}
	if !strings.Contains(events[3].Hint, "dead-letter retry --number 1") {
		t.Errorf("the hint for the dead letter is %q", events[3].Hint)
	}

	o.expectStates([]string{"delivered", "dead-letter"}, "--aggregate", "order/42", "--limit", "2")
	o.expectOutput("--limit shows more", "show", "--aggregate", "order/42", "--limit", "2")
	o.expectOutput("order/42", "dead-letter", "list")

	o.succeed("dead-letter", "discard", poison, "--yes")
	o.succeed("replay", "--event-id", ids[1])
	o.expectStates([]string{"delivered", "waiting", "delivered", "skipped"}, aggregate...)

	// An update hides when the row was inserted, and a deleted row leaves only its receipt and its message.
	o.exec("UPDATE outbox SET headers = '{}' WHERE event_id = '"+ids[2]+"'", "DELETE FROM outbox WHERE event_id = '"+ids[0]+"'")

	events = o.expectStates([]string{"delivered", "delivered"}, "--event-id", strings.ToUpper(ids[2]), "--event-id", ids[0], "no such ID")
	if first := events[0]; first.AggregateID != "42" || first.EventType != "placed" || first.OccurredAt == "" {
		t.Errorf("the event without a row is %+v", first)
	}

	skipByAdvancingSlot(o)
	gap := o.idsOf("skipped")
	o.expectStates([]string{"missing", "missing", "missing"}, "--aggregate", "order/skipped")

	o.startStreaming("--recover=false")
	o.waitVerdict("missing", exitOperator)
	o.exec("DELETE FROM outbox WHERE aggregate_id = 'skipped'")
	o.succeed("recover")
	o.expectStates([]string{"lost"}, gap[0])

	o.accept("lost")
	o.expectAcceptedBy(gap[0])

	expectError(t, o.run("show", "--aggregate", "order/none"), exitOperator, "no event", "--event-id")
	expectError(t, o.run("show"), exitUsage, "either", "--help")
}

func TestShowTellsWhichConsumersHaveAcknowledged(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("42", 2)

	for _, cfg := range []jetstream.ConsumerConfig{
		{Durable: "idle"},
		{Durable: "late", DeliverPolicy: jetstream.DeliverNewPolicy},
		{Durable: "mail"},
		{Durable: "other", FilterSubject: o.stream + ".invoice.>"},
		{Name: "ephemeral"},
	} {
		consumer, err := o.openStream().CreateConsumer(t.Context(), cfg)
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

	for i, event := range o.expectStates([]string{"delivered", "delivered"}, "--aggregate", "order/42") {
		if got, _ := json.Marshal(event.Consumers); string(got) != want[i] {
			t.Errorf("event %d has the consumers %s, want %s", i, got, want[i])
		}
	}

	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.MaxMsgs = 1 })
	o.expectStates([]string{"delivered", "delivered"}, "--aggregate", "order/42")
}

func TestShowTellsRemovedMessagesFromConsumedOnes(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(func(cfg *jetstream.StreamConfig) {
		cfg.MaxMsgs = 4
		cfg.Discard = jetstream.DiscardOld
	})

	consumer, err := o.openStream().CreateConsumer(t.Context(), jetstream.ConsumerConfig{Durable: "billing"})
	if err != nil {
		t.Fatal(err)
	}

	o.deliverAndStop("42", 5)
	ids := o.rows()

	// The consumer starts with the second message, because the first has made room.
	message, err := consumer.Next()
	if err == nil {
		err = message.DoubleAck(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}

	o.exec("DELETE FROM outbox WHERE id = 2")

	if first := o.expectStates([]string{"delivered"}, "--event-id", ids[0])[0]; first.Consumers[0].Acknowledged != nil {
		t.Errorf("the discarded event is acknowledged: %t", *first.Consumers[0].Acknowledged)
	}
	o.expectStates([]string{"delivered"}, "--event-id", strings.ToUpper(ids[1]))

	// The command agrees with verify about a deleted message, and about a purge.
	if err := o.openStream().DeleteMsg(t.Context(), 4); err != nil {
		t.Fatal(err)
	}

	o.expectStates([]string{"missing"}, "--event-id", ids[3])
	o.run("verify").WaitExit(exitOperator, testenv.Timeout)

	o.purge()
	o.expectStates([]string{"delivered", "delivered"}, "--event-id", ids[3], "--event-id", ids[4])
	o.succeed("verify")
}

func TestShowDistinguishesRowsWithTheSameID(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '42', 'placed')"

	o := newOutbox(t, testenv.SharedNATS(t),
		withTable("CREATE TABLE outbox (event_id bigserial PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload jsonb)"))

	f := o.startStreaming()
	o.exec(insert)
	o.waitConfirmed()
	f.stop()

	o.exec("UPDATE outbox SET payload = '{}'")
	o.expectStates([]string{"delivered"}, "--event-id", "1")

	o.exec("TRUNCATE outbox RESTART IDENTITY", insert)
	o.expectStates([]string{"waiting"}, "--event-id", "1")
}

func TestShowTakesNoAsynchronousCommitForAGap(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	settings := map[string]string{"synchronous_commit": "off", "wal_writer_delay": "3s"}
	o := newOutboxOn(t, testenv.CopyPostgres(t, settings), testenv.SharedNATS(t))

	// Only the first commit wakes a WAL writer that has been idle.
	o.insert("other", 1)
	o.insert("42", 1)
	o.expectStates([]string{"waiting"}, "--aggregate", "order/42")
}

func TestShowFindsAWaitingEventWithoutARow(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.insert("42", 1)
	id := o.rows()[0]
	o.exec("DELETE FROM outbox")

	o.expectStates([]string{"waiting"}, "--event-id", id)
}

func TestShowCreditsNoConsumerWithARemovedMessage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.Retention = jetstream.InterestPolicy })
	o.deliverAndStop("42", 1)

	if _, err := o.openStream().CreateConsumer(t.Context(), jetstream.ConsumerConfig{Durable: "late"}); err != nil {
		t.Fatal(err)
	}

	if event := o.expectStates([]string{"delivered"}, "--aggregate", "order/42")[0]; event.Consumers[0].Acknowledged != nil {
		t.Errorf("the discarded event is acknowledged: %t", *event.Consumers[0].Acknowledged)
	}
}

// runHint runs the command that the hint of a failed one gives, and returns its output.
func (o *outbox) runHint(args ...string) string {
	o.tb.Helper()

	failed := o.run(args...)
	failed.WaitExit(exitOperator, testenv.Timeout)

	_, hint, _ := strings.Cut(failed.Stderr(), "hint: outbox-cdc ")
	if hint == "" {
		o.tb.Fatalf("%s hints at no command: %s", args, failed.Stderr())
	}

	hinted := o.run(strings.Fields(hint)...)
	hinted.WaitExit(exitOK, testenv.Timeout)

	return hinted.Stdout()
}

func TestMistakenEventIDGetsAWorkingHint(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	id := o.insertEvent("42", "{}", "elsewhere")
	o.startStreaming()
	o.deliverAllButDeadLetters()

	for _, args := range [][]string{{"dead-letter", "show", "1"}, {"dead-letter", "discard", "1", "--yes"}} {
		if output := o.runHint(args...); !strings.Contains(output, id) {
			t.Errorf("the hint of %s does not show %s: %s", args, id, output)
		}
	}

	o.exec("UPDATE outbox SET topic = NULL")
	o.runHint("dead-letter", "retry", "1")
	o.waitStored(1)
}

func TestShowNeedsNoFlag(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("42", 2)

	o.expectStates([]string{"delivered", "delivered"}, "order/42")
	o.expectStates([]string{"delivered"}, o.rows()[0])

	const bothForms = "--aggregate TYPE/ID.*--event-id ID"

	expectError(t, o.run("show", "order/43"), exitOperator, "no event of aggregate order/43$", bothForms)
	expectError(t, o.run("show", "42"), exitOperator, `can have the ID "42"`, bothForms)
	expectError(t, o.run("show", "00000000-0000-0000-0000-000000000000"), exitOperator, "stream "+o.stream, "--event-id ID")
}

func TestShowListsEveryMessageOfAnEvent(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.startStreaming()
	o.insert("42", 1)
	o.waitConfirmed()
	id := o.rows()[0]

	o.succeed("replay", id)
	o.succeed("wait")

	expectBothMessages := func() {
		t.Helper()

		got, _ := json.Marshal(o.expectStates([]string{"delivered"}, id)[0].Messages)
		if want := `[{"Sequence":1,"Republished":""},{"Sequence":2,"Republished":"replay"}]`; string(got) != want {
			t.Errorf("the messages are %s, want %s", got, want)
		}
	}

	expectBothMessages()
	o.expectOutput("sequence 2, published again by a replay", "show", id)

	// Pruning leaves only the messages, and the receipts of newer events.
	o.insert("other", 1)
	o.succeed("wait")
	o.exec("DELETE FROM outbox WHERE aggregate_id = '42'")
	expectBothMessages()

	o.exec("DELETE FROM outbox_cdc.outbox_receipt WHERE '" + id + "' = ANY (event_ids)")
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

			o := newOutbox(t, testenv.SharedNATS(t), withTable(table))
			o.succeed("migrate", "up", "--inbox")
			o.startStreaming()

			o.runInbox(inbox.Config{Name: "billing"}, func(_ context.Context, _ pgx.Tx, event inbox.Event) error {
				if event.AggregateID == "bad" {
					return inbox.Permanent(errors.New("no such customer"))
				}

				return nil
			})

			o.exec("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', 'bad', 'placed'), ('order', 'good', 'placed')")

			for aggregate, want := range map[string]string{
				"order/bad":  "billing: consumer's dead letter in public.inbox_dead_letter: no such customer",
				"order/good": "billing: acknowledged (the consumer may have set the event aside)",
			} {
				testenv.Eventually(t, testenv.Timeout, func() error {
					shown := o.run("show", aggregate)
					shown.WaitExit(exitOK, testenv.Timeout)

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
	o := newOutbox(t, server.URL())
	o.deliverAndStop("42", 1)
	o.insertEvent("42", "{}")

	expectShown := func(exitCode int, cause string) {
		t.Helper()

		events := documentOf[struct{ Events []shownEvent }](o, exitCode, "show", "--aggregate", "order/42").Events
		if len(events) != 2 || events[0].State != "delivered" || events[0].Sequence != 1 || events[1].State != "waiting" {
			t.Errorf("got %+v, want a delivered and a waiting event", events)
		}

		expectError(t, o.run("show", "--aggregate", "order/none"), exitCode, "no event.*"+cause, ".")
	}

	testenv.DeleteStream(t, testenv.JetStream(t, o.natsURL), o.stream)
	expectShown(exitOperator, "does not exist")

	server.Stop()
	expectShown(exitFailed, "NATS")
}
