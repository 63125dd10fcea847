package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// waitHistory waits until the plots have n samples. They are taken every two seconds.
func (f *forwarder) waitHistory(n int) {
	f.tb.Helper()

	testenv.Eventually(f.tb, 4*testenv.Timeout, func() error {
		_, body := f.get("/status?after=0")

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
func newOrderService(t *testing.T, settings map[string]string) *outbox {
	t.Helper()

	server := testenv.CopyPostgres(t, settings)
	testenv.Exec(t, server.URL("postgres"), "CREATE DATABASE shop")

	return newOutboxOn(t, server, testenv.NATS(t).URL(), func(o *outbox) {
		o.databaseURL = server.URL("shop")
		o.slot = "orders"
		o.stream = "ORDERS"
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
	f := o.startStreaming()

	// Only the standby forwarder connects through these proxies.
	_, standbyNATS := o.useProxies()
	standby := o.startStandby()
	o.bypassProxies()

	load := o.startLoad(1)
	if *screenshots != "" {
		f.waitHistory(30)
	}
	f.expectPage("delivering", ready, `Delivering [\d.,]+ events/s with \d+ m?s lag\. Nothing is waiting\.`,
		"1 standby is ready", "changed", `data-field="aggregate" title="order/`, `Last (\d+ seconds|\d minutes)`)
	standby.expectPage("standby", ready, `Standing by\. \S+ is delivering\.`, "standby, serves this page")

	load.end()

	standbyNATS.Cut()
	standby.expectPage("standby-not-ready", notReady, "This standby is not ready to take over")
	standby.Kill()

	o.insertEvent("a", `"private"`, "returns.eu")
	f.expectPage("dead-letters", ready, `1 event could not be published\.`,
		"returns.eu", "outbox-cdc dead-letter retry --number 1")
	o.run("dead-letter", "discard", "--number", "1", "--yes").WaitExit(0, testenv.Timeout)

	// The rate limit makes the backlog last. Any earlier, it would show in the plot of the latency.
	f.stop()
	postgres, nats := o.useProxies()
	f = o.startStreaming("--rate", "250")
	o.bypassProxies()

	postgres.Cut()
	f.expectPage("postgres-unreachable", notReady, "PostgreSQL is unreachable", "Delivery resumes", "pg_isready", ">p99<")
	postgres.Resume()
	f.waitReady()

	o.waitConfirmed()
	nats.Cut()
	o.insertTx("backlog", 9000)
	f.expectPage("nats-unreachable", notReady, `NATS is unreachable\. 9,000 events are waiting\.`,
		"The slot retains new events", "outbox-cdc check")

	nats.Resume()
	f.expectPage("catching-up", ready, `Catching up: [\d,]+ events are waiting, done in about \d+`, "retrying")
}

func TestOnlyTheLeadersPageListsRecentEvents(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	_, nats := o.useProxies()
	f := o.startStreaming()
	o.bypassProxies()
	successor := o.startStandby()

	waitAggregates := func(want ...string) {
		t.Helper()

		testenv.Eventually(t, testenv.Timeout, func() error {
			var activity status.Activity

			_, body := f.get("/status?after=0")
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

	o.insert("42", 1)
	waitAggregates("order/42")

	nats.Cut()
	successor.waitState("streaming")
	nats.Heal()
	f.waitState("standby")

	waitAggregates()
}

func TestPageExplainsAStallAndAnIncident(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOrderService(t, nil)
	f := o.startStreaming("--recover=false")

	o.updateStream(rejectAfter(40))
	o.insert("42", 52)
	f.expectPage("stalled", http.StatusServiceUnavailable, `Not delivering\.`, "the stream is full", "--max-msgs")

	o.updateStream(rejectAfter(-1))
	o.deliverAll()

	missByChangingPublication(o)
	o.waitVerdict("missing", exitOperator)
	o.exec("DELETE FROM outbox WHERE aggregate_id = 'skipped'")
	o.succeed("recover")
	f.expectPage("incident", http.StatusOK, "Events have been lost or orphaned", "accept "+o.damageOf("lost").ID)
}

func TestPageWarnsBeforeAndAfterSlotIsLost(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOrderService(t, map[string]string{"max_slot_wal_keep_size": "1MB"})
	f := o.startStreaming("--recover=false")

	// The open transaction keeps the slot from releasing WAL.
	writer := o.connect()
	execInSession(t, writer, "BEGIN; SELECT outbox_append('order', '1', 'placed')")
	o.advanceWALSegments(3)
	f.expectPage("slot-unreserved", http.StatusServiceUnavailable, "The slot is about to be lost")
	f.WaitLine(`"slot-unreserved".*"hint":"ALTER SYSTEM`, testenv.Timeout)

	// The checkpoint removes WAL that the slot still needs.
	o.exec("CHECKPOINT")
	f.expectPage("slot-lost", http.StatusServiceUnavailable, "Not delivering. The slot is lost", "outbox-cdc recover")

	execInSession(t, writer, "COMMIT")
	o.insert("a", 3)
	expectError(t, o.run("check"), exitOperator, "is lost", "outbox-cdc recover")

	o.run("recover").WaitExit(0, 2*testenv.Timeout)
	o.expectAll()
	f.waitReady()
}
