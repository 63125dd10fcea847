package commands

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// waitHistory waits until the plots have n samples. They are taken every two seconds.
func waitHistory(f *e2e.Forwarder, n int) {
	f.TB.Helper()

	testenv.Eventually(f.TB, 4*testenv.Timeout, func() error {
		_, body := f.Get("/status?after=0")

		var activity status.Activity
		if err := json.Unmarshal([]byte(body), &activity); err != nil {
			return err
		}
		if len(activity.History) < n {
			return fmt.Errorf("%d samples, want %d", len(activity.History), n)
		}
		return nil
	})
}

// newOrderService returns an outbox on servers of its own, with names that suit a screenshot.
func newOrderService(t *testing.T, settings map[string]string) *e2e.Outbox {
	t.Helper()

	server := testenv.CopyPostgres(t, settings)
	testenv.Exec(t, server.URL("postgres"), "CREATE DATABASE shop")

	return e2e.NewOutboxOn(t, server, testenv.NATS(t).URL(), func(o *e2e.Outbox) {
		o.DatabaseURL = server.URL("shop")
		o.Slot = "orders"
		o.Stream = "ORDERS"
	})
}

func TestPageExplainsEachState(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const (
		ready    = http.StatusOK
		notReady = http.StatusServiceUnavailable
	)

	// Counting the backlog has a time limit, which the WAL of other tests on a shared server would use up.
	o := newOrderService(t, nil)
	f := o.StartStreaming()

	// Only the standby forwarder connects through these proxies.
	_, standbyNATS := o.UseProxies()
	standby := o.StartStandby()
	o.BypassProxies()

	load := o.StartLoad(1)
	if *e2e.Screenshots != "" {
		waitHistory(f, 30)
	}
	f.ExpectPage("delivering", ready, `Delivering [\d.,]+ events/s with \d+ m?s lag\. Nothing is waiting\.`,
		"1 standby is ready", "changed", `data-field="aggregate" title="order/`, `Last (\d+ seconds|\d minutes)`)
	standby.ExpectPage("standby", ready, `Standing by\. \S+ is delivering\.`, "standby, serves this page")

	load.End()

	standbyNATS.Cut()
	standby.ExpectPage("standby-not-ready", notReady, "This standby is not ready to take over")
	standby.Kill()

	o.InsertEvent("a", `"private"`, "returns.eu")
	f.ExpectPage("dead-letters", ready, `1 event could not be published\.`,
		"returns.eu", "outbox-cdc dead-letter retry --number 1")
	o.Run("dead-letter", "discard", "--number", "1", "--yes").WaitExit(0, testenv.Timeout)

	// The rate limit makes the backlog last. Any earlier, it would show in the plot of the latency.
	f.Stop()
	postgres, nats := o.UseProxies()
	f = o.StartStreaming("--rate", "250")
	o.BypassProxies()

	postgres.Cut()
	f.ExpectPage("postgres-unreachable", notReady, "PostgreSQL is unreachable", "Delivery resumes", "pg_isready", ">p99<")
	postgres.Resume()
	f.WaitReady()

	o.WaitConfirmed()
	nats.Cut()
	o.InsertTx("backlog", 9000)
	f.ExpectPage("nats-unreachable", notReady, `NATS is unreachable\. 9,000 events are waiting\.`,
		"The slot retains new events", "outbox-cdc check")

	nats.Resume()
	f.ExpectPage("catching-up", ready, `Catching up: [\d,]+ events are waiting, done in about \d+`, "retrying")
}

func TestOnlyTheLeadersPageListsRecentEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	_, nats := o.UseProxies()
	f := o.StartStreaming()
	o.BypassProxies()
	successor := o.StartStandby()

	waitAggregates := func(want ...string) {
		t.Helper()

		testenv.Eventually(t, testenv.Timeout, func() error {
			var activity status.Activity

			_, body := f.Get("/status?after=0")
			if err := json.Unmarshal([]byte(body), &activity); err != nil {
				return err
			}

			var got []string
			for _, event := range activity.Events {
				got = append(got, event.Aggregate)
			}

			if !slices.Equal(got, want) {
				return fmt.Errorf("the recent events have the aggregates %q, want %q", got, want)
			}

			return nil
		})
	}

	o.Insert("42", 1)
	waitAggregates("order/42")

	nats.Cut()
	successor.WaitState("streaming")
	nats.Heal()
	f.WaitState("standby")

	waitAggregates()
}

func TestPageExplainsAStallAndAnIncident(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOrderService(t, nil)
	f := o.StartStreaming("--recover=false")

	o.UpdateStream(e2e.RejectAfter(40))
	o.Insert("42", 52)
	f.ExpectPage("stalled", http.StatusServiceUnavailable, `Not delivering\.`, "the stream is full", "--max-msgs")

	o.UpdateStream(e2e.RejectAfter(-1))
	o.DeliverAll()

	e2e.MissByChangingPublication(o)
	o.WaitVerdict("missing", e2e.ExitOperator)
	o.Exec("DELETE FROM outbox WHERE aggregate_id = 'skipped'")
	o.Succeed("recover")
	f.ExpectPage("incident", http.StatusOK, "Events have been lost or orphaned", "accept "+o.DamageOf("lost").ID)
}

func TestPageWarnsBeforeAndAfterSlotIsLost(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOrderService(t, map[string]string{"max_slot_wal_keep_size": "1MB"})
	f := o.StartStreaming("--recover=false")

	// The open transaction keeps the slot from releasing WAL.
	writer := o.Connect()
	e2e.ExecInSession(t, writer, "BEGIN; SELECT outbox_append('order', '1', 'placed')")
	o.AdvanceWALSegments(3)
	f.ExpectPage("slot-unreserved", http.StatusServiceUnavailable, "The slot is about to be lost")
	f.WaitLine(`"slot-unreserved".*"hint":"ALTER SYSTEM`, testenv.Timeout)

	// The checkpoint removes WAL that the slot still needs.
	o.Exec("CHECKPOINT")
	f.ExpectPage("slot-lost", http.StatusServiceUnavailable, "Not delivering. The slot is lost", "outbox-cdc recover")

	e2e.ExecInSession(t, writer, "COMMIT")
	o.Insert("a", 3)
	e2e.ExpectError(t, o.Run("check"), e2e.ExitOperator, "is lost", "outbox-cdc recover")

	o.Run("recover").WaitExit(0, 2*testenv.Timeout)
	o.ExpectAll()
	f.WaitReady()
}
