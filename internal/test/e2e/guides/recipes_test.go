package guides

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgerrcode"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestRecipeForParallelConsumersKeepsOrder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const appendVersionsSQL = `
		SELECT count(outbox_append('order', a::text, 'placed', '{}', v))
		FROM (SELECT v, a FROM generate_series(%d, %d) v, generate_series(1, 20) a ORDER BY v) events`

	o := e2e.NewProductionOutbox(t)
	o.UpdateStream(e2e.ShortWindow)

	recipe := o.Runbook("guides/consume-events", "Handle events in parallel")
	recipe.Next()
	recipe.NextNATS()

	// The second forwarder must find its position among transformed subjects.
	f := o.StartStreaming("--rate", "100")
	o.Exec(fmt.Sprintf(appendVersionsSQL, 1, 10))
	o.WaitStored(20)
	f.Kill()
	o.Exec(fmt.Sprintf(appendVersionsSQL, 11, 15))
	o.StartStreaming()
	o.DeliverAll()

	var handled []testenv.Message
	for n := range 4 {
		partition := handleWithRedelivery(o.Outbox, fmt.Sprint("worker-", n))
		if len(partition) == 0 {
			t.Errorf("partition %d is empty", n)
		}

		handled = append(handled, partition...)
	}
	o.ExpectEachRowInOrder(handled)

	o.ExpectBare("status")
	o.ExpectBare("check")
	if report := e2e.DocumentOf[e2e.Verification](o.Outbox, e2e.ExitOK, "verify"); report.InStream != len(handled) {
		t.Errorf("verify found %d events, want %d", report.InStream, len(handled))
	}

	event := o.ExpectStates([]string{"delivered"}, "--event-id", o.Rows()[0])[0]
	if want := o.Stored()[0].Subject; event.Subject != want {
		t.Errorf("show reports the subject %s, want %s", event.Subject, want)
	}
	if len(event.Consumers) != 1 || event.Consumers[0].Acknowledged == nil || !*event.Consumers[0].Acknowledged {
		t.Errorf("show reports the consumers %+v, want one that has acknowledged", event.Consumers)
	}
}

// handleWithRedelivery drains a consumer, and fails the first delivery of every seventh
// message. It returns the messages in the order in which they were acknowledged.
func handleWithRedelivery(o *e2e.Outbox, name string) (handled []testenv.Message) {
	o.TB.Helper()

	consumer, err := o.OpenStream().Consumer(o.TB.Context(), name)
	if err != nil {
		o.TB.Fatal(err)
	}

	messages, err := consumer.Messages()
	if err != nil {
		o.TB.Fatal(err)
	}
	defer messages.Stop()

	for uint64(len(handled)) < consumer.CachedInfo().NumPending {
		m, err := messages.Next(jetstream.NextMaxWait(testenv.Timeout))
		if err != nil {
			o.TB.Fatal(err)
		}

		metadata, err := m.Metadata()
		if err != nil {
			o.TB.Fatal(err)
		}

		if metadata.Sequence.Stream%7 == 0 && metadata.NumDelivered == 1 {
			err = m.Nak()
		} else {
			handled = append(handled, testenv.Message{Subject: m.Subject(), Header: m.Headers(), Data: m.Data()})
			err = m.DoubleAck(testenv.Context(o.TB, testenv.Timeout))
		}
		if err != nil {
			o.TB.Fatal(err)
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

	o := e2e.NewProductionOutbox(t)
	o.Exec(e2e.AsOwnerSQL, createOrderSQL)
	o.StartStreaming()

	recipe := o.Runbook("guides/produce-events", "Append an event")
	o.Exec(strings.Replace(recipe.Blocks[0].Code, "COMMIT", "ROLLBACK", 1))
	o.ExpectValue("placed", "SELECT state FROM orders")
	o.ExpectSubjects()

	recipe.Next()
	o.ExpectValue("paid", "SELECT state FROM orders")
	o.ExpectSubjects("outbox.order.OrderPaid")
	e2e.ExpectContains(t, string(o.Stored()[0].Data), `"aggregateId":"42"`, `{"cents": 450}`)
}

func TestRecipeForOrderSurvivesALostSlot(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const countBlockedSQL = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app' AND wait_event_type = 'Lock'"

	o := e2e.NewProductionOutbox(t)
	o.Exec(e2e.AsOwnerSQL, createOrderSQL)
	o.StartStreaming().Stop()

	other := o.Connect()
	if _, err := other.Exec(t.Context(), "BEGIN; UPDATE orders SET state = 'paid'"); err != nil {
		t.Fatal(err)
	}

	// If the recipe appended before it locked, its event would be inserted first and committed last.
	recipe := o.Runbook("guides/produce-events", "Keep an aggregate in order").Begin()
	testenv.Eventually(t, testenv.Timeout, func() error {
		if o.Value(countBlockedSQL) == "0" {
			return errors.New("the recipe is not waiting for the order's row")
		}
		return nil
	})

	if _, err := other.Exec(t.Context(), "SELECT outbox_append('order', '42', 'OrderPaid'); COMMIT"); err != nil {
		t.Fatal(err)
	}
	recipe.WaitExit(0, testenv.Timeout)

	o.DropSlot()
	o.StartStreaming()
	o.ExpectSubjects("outbox.order.OrderPaid", "outbox.order.ReminderSent")
}

func TestRecipeForDelayedEventsPublishesWhenDue(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const advanceOneHourSQL = "UPDATE outbox_delayed SET due_at = due_at - interval '1 hour'"

	o := e2e.NewProductionOutbox(t)
	o.StartStreaming()

	recipe := o.Runbook("guides/produce-events", "Delay an event")
	recipe.Next()
	recipe.Next()

	move := recipe.Blocks[0].Code
	recipe.Next()
	o.ExpectSubjects()

	o.Exec(advanceOneHourSQL, move, move)
	o.ExpectSubjects("outbox.order.PaymentOverdue")
	e2e.ExpectContains(t, string(o.Stored()[0].Data), `"aggregateId":"42"`, `{"cents": 450}`)
}

func TestRecipeForTenantsSeparatesTheirEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewProductionOutbox(t)
	f := o.StartStreaming()
	o.Insert("before", 1)

	recipe := o.Runbook("guides/scale", "Serve many tenants")
	recipe.Next()
	recipe.Next()

	// A restart is faster than waiting for the forwarder to reload the definition.
	f.Stop()
	o.StartStreaming()

	produce := recipe.Blocks[0].Code
	recipe.Next()
	o.Exec(strings.Replace(produce, "acme", "globex", 1))
	expectCheckViolation(o.Outbox, strings.Replace(produce, "acme", "acme.eu", 1))

	o.ExpectSubjects("outbox.order.placed", "outbox.acme.order.OrderPaid", "outbox.globex.order.OrderPaid")
	for i, m := range o.Stored() {
		if got, want := m.Header.Get("tenant"), []string{"", "acme", "globex"}[i]; got != want {
			t.Errorf("message %d has the tenant %q, want %q", m.Sequence, got, want)
		}
	}

	o.ExpectBare("verify")
}

func expectCheckViolation(o *e2e.Outbox, sql string) {
	o.TB.Helper()

	_, err := o.Connect().Exec(testenv.Context(o.TB, testenv.Timeout), sql)
	if pgErr, ok := errors.AsType[*pgconn.PgError](err); !ok || pgErr.Code != pgerrcode.CheckViolation {
		o.TB.Errorf("%s: got %v, want a check violation", sql, err)
	}
}

func TestRecipeForOversizedPayloadsDeliversThem(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// The quotes of the JSON string count toward its size.
	const appendSQL = "SELECT outbox_append('order', '42', 'placed', to_jsonb(repeat('x', %d - 2)))"

	o := e2e.NewProductionOutbox(t)
	f := o.StartStreaming()

	recipe := o.Runbook("guides/produce-events", "Send a large event")
	o.NATS.Reload(o.NATSConfig, recipe.NextNATSConfig())

	// A running forwarder would reject the event under the old limit.
	f.Stop()
	o.StartStreaming()

	// The recipe raises the usual constraint. The largest payload that it then allows is delivered.
	o.Runbook("guides/production", "7. Reject oversized events").Rest()
	recipe.Next()
	o.Exec(fmt.Sprintf(appendSQL, 8_000_000))
	expectCheckViolation(o.Outbox, fmt.Sprintf(appendSQL, 8_000_001))
	o.ExpectSubjects("outbox.order.placed")
	o.ExpectDeadLetters()
}

// createBilling creates the consumer that the recipes name.
func createBilling(o *e2e.Outbox) jetstream.Consumer {
	o.TB.Helper()

	cfg := jetstream.ConsumerConfig{Durable: "billing", FilterSubject: "outbox.order.>"}
	consumer, err := o.OpenStream().CreateConsumer(o.TB.Context(), cfg)
	if err != nil {
		o.TB.Fatal(err)
	}

	return consumer
}

// expectBillingReceivesAll checks that the consumer receives each row once.
func expectBillingReceivesAll(o *e2e.Outbox) {
	o.TB.Helper()

	// Redelivery reorders messages, because this consumer allows many to be pending.
	got := testenv.MessageIDs(handleWithRedelivery(o, "billing"))
	want := o.Rows()
	slices.Sort(got)
	slices.Sort(want)

	if !slices.Equal(got, want) {
		o.TB.Errorf("billing received %s, want %s", e2e.Summary(got), e2e.Summary(want))
	}
}

func TestRecipeForChangingTheSubjectLosesNothing(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewProductionOutbox(t)
	o.UpdateStream(e2e.ShortWindow)
	createBilling(o.Outbox)
	o.StartStreaming()
	o.Insert("before", 3)
	o.ExpectAll()

	recipe := o.Runbook("guides/change-an-outbox", "Change the subject")
	o.ReplaceForwarderSubjects(recipe.NextNATSConfig())
	recipe.NextNATS()
	recipe.Next()

	testenv.Eventually(t, testenv.Timeout, func() error {
		o.InsertEvent("during", "1")
		o.ExpectAll()

		messages := o.Stored()
		if subject := messages[len(messages)-1].Subject; subject != "shop.order.placed" {
			return fmt.Errorf("the newest message has the subject %s", subject)
		}
		return nil
	})

	expectBillingReceivesAll(o.Outbox)
	o.ExpectBare("verify")
}

func TestRecipeForPausingHoldsEventsBack(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewProductionOutbox(t)
	billing := createBilling(o.Outbox)
	f := o.StartStreaming()
	recipe := o.Runbook("guides/change-an-outbox", "Pause delivery")

	// A paused consumer affects neither the slot nor the forwarder's health.
	recipe.NextNATS()
	o.Insert("paused", 3)
	o.WaitConfirmed()
	o.WaitVerdict("delivering", e2e.ExitOK)
	f.WaitReady()

	if info, err := billing.Info(t.Context()); err != nil || !info.Paused || info.NumPending != 3 {
		t.Fatalf("the consumer is %+v (%v), want it paused with 3 pending messages", info, err)
	}

	recipe.NextNATS()
	expectBillingReceivesAll(o.Outbox)

	// Without the permission, events wait in the WAL.
	o.ReplaceForwarderSubjects(recipe.NextNATSConfig())
	o.Insert("denied", 1)
	firstDeniedLSN := e2e.ParseLSN(t, e2e.EmitMarker(t, o.DatabaseURL))
	o.Insert("also denied", 2)

	f.WaitNotReady()
	o.WaitVerdict("nats-permission", e2e.ExitOperator)
	o.WaitMessageCount(3)
	o.Start().WaitExit(e2e.ExitOperator, testenv.Timeout)

	if confirmedLSN := o.Confirmed(); confirmedLSN >= firstDeniedLSN {
		t.Errorf("the slot has confirmed %s, want less than %s", confirmedLSN, firstDeniedLSN)
	}

	o.NATS.Reload(o.NATSConfig)
	recipe.Next()
	o.ExpectAll()
	f.WaitReady()
}
