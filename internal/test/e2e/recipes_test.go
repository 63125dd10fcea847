package e2e

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestRecipeForParallelConsumersKeepsOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const appendVersionsSQL = `
		SELECT count(outbox_append('order', a::text, 'placed', '{}', v))
		FROM (SELECT v, a FROM generate_series(%d, %d) v, generate_series(1, 20) a ORDER BY v) events`

	o := newProductionOutbox(t)
	o.updateStream(shortWindow)

	recipe := o.runbook("guides/consume-events", "Handle events in parallel")
	recipe.next()
	recipe.nextNATS()

	// The second forwarder must find its position among transformed subjects.
	f := o.startStreaming("--rate", "100")
	o.exec(fmt.Sprintf(appendVersionsSQL, 1, 10))
	o.waitStored(20)
	f.Kill()
	o.exec(fmt.Sprintf(appendVersionsSQL, 11, 15))
	o.startStreaming()
	o.deliverAll()

	var handled []testenv.Message
	for n := range 4 {
		partition := o.handleWithRedelivery(fmt.Sprint("worker-", n))
		if len(partition) == 0 {
			t.Errorf("partition %d is empty", n)
		}

		handled = append(handled, partition...)
	}
	o.expectEachRowInOrder(handled)

	o.expectBare("status")
	o.expectBare("check")
	if report := documentOf[verification](o.outbox, exitOK, "verify"); report.InStream != len(handled) {
		t.Errorf("verify found %d events, want %d", report.InStream, len(handled))
	}

	event := o.expectStates([]string{"delivered"}, "--event-id", o.rows()[0])[0]
	if want := o.stored()[0].Subject; event.Subject != want {
		t.Errorf("show reports the subject %s, want %s", event.Subject, want)
	}
	if len(event.Consumers) != 1 || event.Consumers[0].Acknowledged == nil || !*event.Consumers[0].Acknowledged {
		t.Errorf("show reports the consumers %+v, want one that has acknowledged", event.Consumers)
	}
}

// handleWithRedelivery drains a consumer, and fails the first delivery of every seventh
// message. It returns the messages in the order in which they were acknowledged.
func (o *outbox) handleWithRedelivery(name string) (handled []testenv.Message) {
	o.tb.Helper()

	consumer, err := o.openStream().Consumer(o.tb.Context(), name)
	if err != nil {
		o.tb.Fatal(err)
	}

	messages, err := consumer.Messages()
	if err != nil {
		o.tb.Fatal(err)
	}
	defer messages.Stop()

	for uint64(len(handled)) < consumer.CachedInfo().NumPending {
		m, err := messages.Next(jetstream.NextMaxWait(testenv.Timeout))
		if err != nil {
			o.tb.Fatal(err)
		}

		metadata, err := m.Metadata()
		if err != nil {
			o.tb.Fatal(err)
		}

		if metadata.Sequence.Stream%7 == 0 && metadata.NumDelivered == 1 {
			err = m.Nak()
		} else {
			handled = append(handled, testenv.Message{Subject: m.Subject(), Header: m.Headers(), Data: m.Data()})
			err = m.DoubleAck(testenv.Context(o.tb, testenv.Timeout))
		}
		if err != nil {
			o.tb.Fatal(err)
		}
	}

	return handled
}

const createOrderSQL = `
	CREATE TABLE orders (id integer PRIMARY KEY, state text NOT NULL);
	INSERT INTO orders VALUES (42, 'placed');
	GRANT SELECT, UPDATE ON orders TO app`

func TestRecipeForAppendingPublishesOnlyOnCommit(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newProductionOutbox(t)
	o.exec(asOwnerSQL, createOrderSQL)
	o.startStreaming()

	recipe := o.runbook("guides/produce-events", "Append an event")
	o.exec(strings.Replace(recipe.blocks[0].code, "COMMIT", "ROLLBACK", 1))
	o.expectValue("placed", "SELECT state FROM orders")
	o.expectSubjects()

	recipe.next()
	o.expectValue("paid", "SELECT state FROM orders")
	o.expectSubjects("outbox.order.OrderPaid")
	expectContains(t, string(o.stored()[0].Data), `"aggregateId":"42"`, `{"cents": 450}`)
}

func TestRecipeForOrderSurvivesALostSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const countBlockedSQL = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app' AND wait_event_type = 'Lock'"

	o := newProductionOutbox(t)
	o.exec(asOwnerSQL, createOrderSQL)
	o.startStreaming().stop()

	other := o.connect()
	if _, err := other.Exec(t.Context(), "BEGIN; UPDATE orders SET state = 'paid'"); err != nil {
		t.Fatal(err)
	}

	// If the recipe appended before it locked, its event would be inserted first and committed last.
	recipe := o.runbook("guides/produce-events", "Keep an aggregate in order").begin()
	testenv.Eventually(t, testenv.Timeout, func() error {
		if o.value(countBlockedSQL) == "0" {
			return errors.New("the recipe is not waiting for the order's row")
		}
		return nil
	})

	if _, err := other.Exec(t.Context(), "SELECT outbox_append('order', '42', 'OrderPaid'); COMMIT"); err != nil {
		t.Fatal(err)
	}
	recipe.WaitExit(0, testenv.Timeout)

	o.dropSlot()
	o.startStreaming()
	o.expectSubjects("outbox.order.OrderPaid", "outbox.order.ReminderSent")
}

func TestRecipeForDelayedEventsPublishesWhenDue(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const advanceOneHourSQL = "UPDATE outbox_delayed SET due_at = due_at - interval '1 hour'"

	o := newProductionOutbox(t)
	o.startStreaming()

	recipe := o.runbook("guides/produce-events", "Delay an event")
	recipe.next()
	recipe.next()

	move := recipe.blocks[0].code
	recipe.next()
	o.expectSubjects()

	o.exec(advanceOneHourSQL, move, move)
	o.expectSubjects("outbox.order.PaymentOverdue")
	expectContains(t, string(o.stored()[0].Data), `"aggregateId":"42"`, `{"cents": 450}`)
}

func TestRecipeForTenantsSeparatesTheirEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newProductionOutbox(t)
	f := o.startStreaming()
	o.insert("before", 1)

	recipe := o.runbook("guides/scale", "Serve many tenants")
	recipe.next()
	recipe.next()

	// A restart is faster than waiting for the forwarder to reload the definition.
	f.stop()
	o.startStreaming()

	produce := recipe.blocks[0].code
	recipe.next()
	o.exec(strings.Replace(produce, "acme", "globex", 1))
	o.expectCheckViolation(strings.Replace(produce, "acme", "acme.eu", 1))

	o.expectSubjects("outbox.order.placed", "outbox.acme.order.OrderPaid", "outbox.globex.order.OrderPaid")
	for i, m := range o.stored() {
		if got, want := m.Header.Get("tenant"), []string{"", "acme", "globex"}[i]; got != want {
			t.Errorf("message %d has the tenant %q, want %q", m.Sequence, got, want)
		}
	}

	o.expectBare("verify")
}

func (o *outbox) expectCheckViolation(sql string) {
	o.tb.Helper()

	_, err := o.connect().Exec(testenv.Context(o.tb, testenv.Timeout), sql)
	if pgErr, ok := errors.AsType[*pgconn.PgError](err); !ok || pgErr.Code != pgerrcode.CheckViolation {
		o.tb.Errorf("%s: got %v, want a check violation", sql, err)
	}
}

func TestRecipeForOversizedPayloadsDeliversThem(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// The quotes of the JSON string count toward its size.
	const appendSQL = "SELECT outbox_append('order', '42', 'placed', to_jsonb(repeat('x', %d - 2)))"

	o := newProductionOutbox(t)
	f := o.startStreaming()

	recipe := o.runbook("guides/produce-events", "Send a large event")
	o.nats.Reload(o.natsConfig, recipe.nextNATSConfig())

	// A running forwarder would reject the event under the old limit.
	f.stop()
	o.startStreaming()

	// The recipe raises the usual constraint. The largest payload that it then allows is delivered.
	o.runbook("guides/production", "7. Reject oversized events").rest()
	recipe.next()
	o.exec(fmt.Sprintf(appendSQL, 8_000_000))
	o.expectCheckViolation(fmt.Sprintf(appendSQL, 8_000_001))
	o.expectSubjects("outbox.order.placed")
	o.expectDeadLetters()
}

// createBilling creates the consumer that the recipes name.
func (o *outbox) createBilling() jetstream.Consumer {
	o.tb.Helper()

	cfg := jetstream.ConsumerConfig{Durable: "billing", FilterSubject: "outbox.order.>"}
	consumer, err := o.openStream().CreateConsumer(o.tb.Context(), cfg)
	if err != nil {
		o.tb.Fatal(err)
	}

	return consumer
}

// expectBillingReceivesAll checks that the consumer receives each row once.
func (o *outbox) expectBillingReceivesAll() {
	o.tb.Helper()

	// Redelivery reorders messages, because this consumer allows many to be pending.
	got := testenv.MessageIDs(o.handleWithRedelivery("billing"))
	want := o.rows()
	slices.Sort(got)
	slices.Sort(want)

	if !slices.Equal(got, want) {
		o.tb.Errorf("billing received %s, want %s", summary(got), summary(want))
	}
}

func TestRecipeForChangingTheSubjectLosesNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newProductionOutbox(t)
	o.updateStream(shortWindow)
	o.createBilling()
	o.startStreaming()
	o.insert("before", 3)
	o.expectAll()

	recipe := o.runbook("guides/change-an-outbox", "Change the subject")
	o.replaceForwarderSubjects(recipe.nextNATSConfig())
	recipe.nextNATS()
	recipe.next()

	testenv.Eventually(t, testenv.Timeout, func() error {
		o.insertEvent("during", "1")
		o.expectAll()

		messages := o.stored()
		if subject := messages[len(messages)-1].Subject; subject != "shop.order.placed" {
			return fmt.Errorf("the newest message has the subject %s", subject)
		}
		return nil
	})

	o.expectBillingReceivesAll()
	o.expectBare("verify")
}

func TestRecipeForPausingHoldsEventsBack(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newProductionOutbox(t)
	billing := o.createBilling()
	f := o.startStreaming()
	recipe := o.runbook("guides/change-an-outbox", "Pause delivery")

	// A paused consumer affects neither the slot nor the forwarder's health.
	recipe.nextNATS()
	o.insert("paused", 3)
	o.waitConfirmed()
	o.waitVerdict("delivering", exitOK)
	f.waitReady()

	if info, err := billing.Info(t.Context()); err != nil || !info.Paused || info.NumPending != 3 {
		t.Fatalf("the consumer is %+v (%v), want it paused with 3 pending messages", info, err)
	}

	recipe.nextNATS()
	o.expectBillingReceivesAll()

	// Without the permission, events wait in the WAL.
	o.replaceForwarderSubjects(recipe.nextNATSConfig())
	o.insert("denied", 1)
	firstDeniedLSN := parseLSN(t, emitMarker(t, o.databaseURL))
	o.insert("also denied", 2)

	f.waitNotReady()
	o.waitVerdict("nats-permission", exitOperator)
	o.waitMessageCount(3)
	o.start().WaitExit(exitOperator, testenv.Timeout)

	if confirmedLSN := o.confirmed(); confirmedLSN >= firstDeniedLSN {
		t.Errorf("the slot has confirmed %s, want less than %s", confirmedLSN, firstDeniedLSN)
	}

	o.nats.Reload(o.natsConfig)
	recipe.next()
	o.expectAll()
	f.waitReady()
}
