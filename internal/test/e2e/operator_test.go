package e2e

import (
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// Each case spoils one thing that only a person can fix.
func TestFirstStartEndsWith3AndAHint(t *testing.T) {
	t.Parallel()
	dropSlot := "SELECT pg_drop_replication_slot('SLOT')"
	for _, c := range []struct {
		name, sql string // SLOT is the name of slot and publication
		args      []string
		what      string // names the thing
		hint      string
	}{
		{name: "no slot", sql: dropSlot, what: "slot", hint: "outbox-cdc (setup|recover)"},
		{name: "two-phase slot", sql: dropSlot + "; SELECT pg_create_logical_replication_slot('SLOT', 'pgoutput', false, true)", what: "slot",
			hint: "outbox-cdc"},
		{name: "slot of another plugin", sql: dropSlot + "; SELECT pg_create_logical_replication_slot('SLOT', 'test_decoding')", what: "slot",
			hint: "--slot|outbox-cdc"},
		{name: "physical slot", sql: dropSlot + "; SELECT pg_create_physical_replication_slot('SLOT')", what: "slot", hint: "--slot|outbox-cdc"},
		{name: "no publication", sql: "DROP PUBLICATION SLOT", what: "publication", hint: "outbox-cdc|CREATE PUBLICATION"},
		{name: "publication without the table", sql: "ALTER PUBLICATION SLOT DROP TABLE outbox", what: "public.outbox",
			hint: "ALTER PUBLICATION ob_.* ADD TABLE"},
		{name: "publication without inserts", sql: "ALTER PUBLICATION SLOT SET (publish = 'update')", what: "insert", hint: "ALTER PUBLICATION"},
		{name: "publication without a column", sql: "ALTER PUBLICATION SLOT SET TABLE outbox (event_id, event_type, aggregate_type)",
			what: "payload", hint: "ALTER PUBLICATION"},
		{name: "no table", args: []string{"--table", "public.outbx"}, what: "public.outbx", hint: "outbox-cdc setup|--table"},
		{name: "renamed column", sql: "ALTER TABLE outbox RENAME COLUMN event_id TO uid", what: "event_id", hint: "--columns"},
		{name: "wrong mapping", args: []string{"--columns", "payload=bdy"}, what: "bdy", hint: "--columns"},
		{name: "no column for the subject", sql: "ALTER TABLE outbox DROP COLUMN event_type", what: "event_type", hint: "--columns|--subject"},
		{name: "subjects that the stream has not", args: []string{"--subject", "elsewhere.{event_type}"}, what: "elsewhere",
			hint: "nats stream edit|--subject"},
		{name: "no stream", args: []string{"--stream", "NOWHERE"}, what: "NOWHERE", hint: "outbox-cdc setup"},
	} {
		if c.name == "publication without a column" && testenv.Postgres(t).Major() < 15 {
			continue // it has no column lists
		}
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			o := newOutbox(t, testenv.SharedNATS(t))
			if c.sql != "" {
				o.exec(strings.Split(strings.ReplaceAll(c.sql, "SLOT", o.slot), ";")...)
			}
			expectRefusal(t, o.start(c.args...).Program, 3, c.what, c.hint)
		})
	}
}

// A running forwarder stays. It publishes nothing and is not ready until the cause is gone.
func TestRunningForwarderWaitsForAPerson(t *testing.T) {
	t.Parallel()
	const insert = "INSERT INTO %s (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', 'during', 'placed', '{}')"
	for _, c := range []struct {
		name       string
		spoil, fix func(o *outbox)
	}{
		{"renamed table", func(o *outbox) { o.exec("ALTER TABLE outbox RENAME TO aside", fmt.Sprintf(insert, "aside")) },
			func(o *outbox) {
				o.exec("ALTER TABLE aside RENAME TO outbox")
				o.run("recover").WaitExit(0, 2*testenv.Deadline)
			}},
		{"dropped publication", func(o *outbox) { o.exec("DROP PUBLICATION "+o.slot, fmt.Sprintf(insert, "outbox")) },
			func(o *outbox) {
				o.run("publication", "create").WaitExit(0, testenv.Deadline)
				o.run("recover").WaitExit(0, 2*testenv.Deadline)
			}},
		{"lost slot", func(o *outbox) {
			o.dropSlot()
			o.exec(fmt.Sprintf(insert, "outbox"))
		}, func(o *outbox) { o.run("recover").WaitExit(0, 2*testenv.Deadline) }},
		{"stream without acknowledgements", func(o *outbox) {
			o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.NoAck, cfg.AllowBatchPublish = true, false })
			o.exec(fmt.Sprintf(insert, "outbox"))
		}, func(o *outbox) {
			o.updateStream(func(cfg *jetstream.StreamConfig) { cfg.NoAck, cfg.AllowBatchPublish = false, true })
		}},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			o := newOutbox(t, testenv.SharedNATS(t))
			f := o.startStreaming()
			o.insert("before", 3)
			o.expectAll()
			o.waitConfirmed()
			c.spoil(o)
			f.waitFailed()
			f.waitMetric(`outbox_cdc_state{state="failed"}`, 1, 1)
			c.fix(o)
			f.waitReady()
			o.insert("after", 3)
			o.expectAll()
			f.expectFewLines()
		})
	}
}

// The rows of before have the old column, those behind them the new one.
func TestRenamedColumnStopsDeliveryUntilItIsMapped(t *testing.T) {
	t.Parallel()
	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.insert("before", 3)
	o.expectAll()
	o.waitConfirmed()
	o.exec("ALTER TABLE outbox RENAME COLUMN payload TO body",
		"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, body) VALUES ('order', 'after', 'placed', '{}')")
	f.waitFailed()
	f.stop()
	o.startStreaming("--columns", "payload=body")
	o.expectAll()
}

// The server removes WAL that the slot still needs.
func TestPageWarnsBeforeAndAfterSlotIsLost(t *testing.T) {
	t.Parallel()
	o := newOutboxOn(t, testenv.NewPostgres(t, devstack.PostgresOptions{Settings: map[string]string{"max_slot_wal_keep_size": "1MB"}}),
		testenv.SharedNATS(t))
	f := o.startStreaming()
	open := o.connect() // its transaction keeps the slot from releasing WAL
	if _, err := open.Exec(t.Context(), "BEGIN; SELECT outbox_append('order', '1', 'placed')"); err != nil {
		t.Fatal(err)
	}
	for range 3 {
		o.exec("SELECT pg_logical_emit_message(true, 'wal', '')", "SELECT pg_switch_wal()")
	}
	f.expectPage("slot-unreserved", http.StatusServiceUnavailable, "The slot is about to be lost")
	f.WaitLine(`"slot-unreserved".*"hint":"ALTER SYSTEM`, testenv.Deadline)
	o.exec("CHECKPOINT")
	f.expectPage("slot-lost", http.StatusServiceUnavailable, "Not delivering. The slot is lost", "outbox-cdc recover")
	if _, err := open.Exec(t.Context(), "COMMIT"); err != nil {
		t.Fatal(err)
	}
	o.insert("a", 3)
	expectRefusal(t, o.run("check"), 3, "is lost", "outbox-cdc recover")
	o.run("recover").WaitExit(0, 2*testenv.Deadline)
	o.expectAll()
	f.waitReady()
}
