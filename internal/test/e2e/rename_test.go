package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// watchInterruptionsSQL keeps a trace of each interruption, which the next audit would erase from the ledger.
const watchInterruptionsSQL = `
	CREATE TABLE interruptions (kind int);
	CREATE FUNCTION note_interruption() RETURNS trigger LANGUAGE plpgsql AS $$
		BEGIN INSERT INTO public.interruptions VALUES (NEW.interruption); RETURN NULL; END $$;
	CREATE TRIGGER note AFTER UPDATE ON outbox_cdc.outbox_source
		FOR EACH ROW WHEN (NEW.interruption > OLD.interruption) EXECUTE FUNCTION note_interruption()`

// followRenameHint runs the hint of status, which must be a command whose words need no quotes.
func (o *outbox) followRenameHint() {
	o.tb.Helper()

	p := o.runBare("status", "--slot", o.slot)
	expectError(o.tb, p, exitOperator, "", "outbox-cdc setup --update")

	_, command, _ := strings.Cut(p.Stderr(), "hint: outbox-cdc ")
	o.expectBare(strings.Fields(command)...)
}

func TestUpdateFollowsARenameWithABacklog(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	// The values are positional, so that the statement holds under any column names.
	const insertSQL = `INSERT INTO %s VALUES (DEFAULT, DEFAULT, 'order', 'a', NULL, 'placed', 1, NULL, '{"n": 1}', '{"tenant": "t"}')`

	tests := map[string]struct{ rename, table, eventID string }{
		"table":           {"ALTER TABLE outbox RENAME TO events", "events", "event_id"},
		"payload":         {"ALTER TABLE outbox RENAME payload TO body", "outbox", "event_id"},
		"optional column": {"ALTER TABLE outbox RENAME headers TO meta", "outbox", "event_id"},
		"event ID":        {"ALTER TABLE outbox RENAME event_id TO uid", "outbox", "uid"},
		"everything": {`
			CREATE SCHEMA shop;
			ALTER TABLE outbox RENAME event_id TO uid;
			ALTER TABLE outbox RENAME payload TO body;
			ALTER TABLE outbox SET SCHEMA shop`, "shop.outbox", "uid"},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()

			o := newOutbox(t, testenv.SharedNATS(t), definedWith("--format", "payload"))
			before := fmt.Sprintf(insertSQL, "outbox")
			after := fmt.Sprintf(insertSQL, test.table)

			f := o.startStreaming()
			o.exec(before)
			o.expectAll()
			o.exec(watchInterruptionsSQL)

			// One transaction puts rows with both names into the slot.
			o.exec(before + ";" + test.rename + ";" + after)
			f.waitState("failed")
			o.followRenameHint()
			o.exec(after)
			o.waitStored(4)
			o.expectBare("wait")

			o.expectStored(o.query("SELECT " + test.eventID + "::text FROM " + test.table + " ORDER BY id")...)
			for _, m := range o.stored() {
				if string(m.Data) != `{"n": 1}` || m.Header.Get("tenant") != "t" {
					t.Errorf("got body %q and headers %v", m.Data, m.Header)
				}
			}

			o.expectBare("verify")
			o.expectValue("0", "SELECT count(*)::text FROM interruptions")
		})
	}
}

func TestUpdateTellsARenameFromAReplacement(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.insert("waiting", 2)

	o.exec("CREATE TABLE other (LIKE outbox INCLUDING ALL)", "ALTER TABLE outbox RENAME TO events")

	if count := o.waitVerdict("table-missing", exitOperator).WaitingEvents; count != nil {
		t.Errorf("status has counted %d waiting events without knowing their table", *count)
	}

	expectError(t, o.run("setup", "--update", "--table", "other"), exitUsage, "another table", "--table public.events$")

	o.update("--table", "events")
	o.expectValue("events", "SELECT string_agg(table_name, ' ') FROM outbox_cdc.outbox_definition")

	o.exec("ALTER TABLE events DROP event_id, ADD uid uuid UNIQUE")
	expectError(t, o.run("setup", "--update", "--columns", "event_id=uid"), exitUsage, "cannot be changed", "to replace outbox")
}

func TestDeadLetterIsRetriedAfterARename(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), definedWith("--format", "payload"))
	id := o.insertEvent("a", `{"n": 1}`, "elsewhere")
	o.startStreaming()
	o.waitConfirmed()

	o.exec("DELETE FROM outbox", "ALTER TABLE outbox RENAME event_id TO uid", "ALTER TABLE outbox RENAME payload TO body")
	o.exec("UPDATE outbox_cdc.outbox_dead_letter SET event = event - 'topic'")
	o.update("--columns", "event_id=uid,payload=body")

	o.succeed("dead-letter", "retry", id)
	o.waitStored(1)

	if m := o.stored()[0]; m.Header.Get("Outbox-Event-Id") != id || string(m.Data) != `{"n": 1}` {
		t.Errorf("got body %q and headers %v", m.Data, m.Header)
	}
}

func TestSwappedTableIsPublishedByItsHint(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.insert("before", 2)
	o.expectAll()
	want := o.rows()

	o.exec("ALTER TABLE outbox RENAME TO outbox_old; CREATE TABLE outbox (LIKE outbox_old INCLUDING ALL)")
	o.insert("after", 2)

	hint := fmt.Sprint(f.waitState("failed")["hint"])
	expectContains(t, hint, "SET TABLE public.outbox")
	o.exec(hint)

	o.waitStored(4)
	o.expectStored(append(want, o.rows()...)...)
}

func TestOnlyTheColumnsFoundBySetupAreUsed(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t), withTable(`
		CREATE TABLE outbox (
			id bigserial PRIMARY KEY, event_id uuid UNIQUE DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text,
			aggregate_version bigint, event_type text, payload jsonb, traceparent text)`))
	f := o.startStreaming()

	o.exec(`ALTER TABLE outbox ADD headers jsonb DEFAULT '{"tenant": "t"}'`)
	o.insert("unmapped", 1)
	o.expectAll()
	o.waitConfirmed()

	o.exec("ALTER TABLE outbox DROP traceparent")
	o.insert("mapped", 1)
	expectContains(t, fmt.Sprint(f.waitState("failed")["reason"]), "traceparent")

	o.update("--columns", "traceparent=,headers=headers")
	o.expectAll()

	if stored := o.stored(); stored[0].Header.Get("tenant") != "" || stored[1].Header.Get("tenant") != "t" {
		t.Errorf("got headers %v and %v, want a tenant only in the second", stored[0].Header, stored[1].Header)
	}
}
