package repair

import (
	"fmt"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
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
func followRenameHint(o *e2e.Outbox) {
	o.TB.Helper()

	p := o.RunBare("status", "--slot", o.Slot)
	e2e.ExpectError(o.TB, p, e2e.ExitOperator, "", "outbox-cdc setup --update")

	_, command, _ := strings.Cut(p.Stderr(), "hint: outbox-cdc ")
	o.ExpectBare(strings.Fields(command)...)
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

			o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.DefinedWith("--format", "payload"))
			before := fmt.Sprintf(insertSQL, "outbox")
			after := fmt.Sprintf(insertSQL, test.table)

			f := o.StartStreaming()
			o.Exec(before)
			o.ExpectAll()
			o.Exec(watchInterruptionsSQL)

			// One transaction puts rows with both names into the slot.
			o.Exec(before + ";" + test.rename + ";" + after)
			f.WaitState("failed")
			followRenameHint(o)
			o.Exec(after)
			o.WaitStored(4)
			o.ExpectBare("wait")

			o.ExpectStored(o.Query("SELECT " + test.eventID + "::text FROM " + test.table + " ORDER BY id")...)
			for _, m := range o.Stored() {
				if string(m.Data) != `{"n": 1}` || m.Header.Get("tenant") != "t" {
					t.Errorf("got body %q and headers %v", m.Data, m.Header)
				}
			}

			o.ExpectBare("verify")
			o.ExpectValue("0", "SELECT count(*)::text FROM interruptions")
		})
	}
}

func TestUpdateTellsARenameFromAReplacement(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Insert("waiting", 2)

	o.Exec("CREATE TABLE other (LIKE outbox INCLUDING ALL)", "ALTER TABLE outbox RENAME TO events")

	if count := o.WaitVerdict("table-missing", e2e.ExitOperator).WaitingEvents; count != nil {
		t.Errorf("status has counted %d waiting events without knowing their table", *count)
	}

	e2e.ExpectError(t, o.Run("setup", "--update", "--table", "other"), e2e.ExitUsage, "another table", "--table public.events$")

	o.Update("--table", "events")
	o.ExpectValue("events", "SELECT string_agg(table_name, ' ') FROM outbox_cdc.outbox_definition")

	o.Exec("ALTER TABLE events DROP event_id, ADD uid uuid UNIQUE")
	e2e.ExpectError(t, o.Run("setup", "--update", "--columns", "event_id=uid"), e2e.ExitUsage, "cannot be changed", "to replace outbox")
}

func TestDeadLetterIsRetriedAfterARename(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.DefinedWith("--format", "payload"))
	id := o.InsertEvent("a", `{"n": 1}`, "elsewhere")
	o.StartStreaming()
	o.WaitConfirmed()

	o.Exec("DELETE FROM outbox", "ALTER TABLE outbox RENAME event_id TO uid", "ALTER TABLE outbox RENAME payload TO body")
	o.Exec("UPDATE outbox_cdc.outbox_dead_letter SET event = event - 'topic'")
	o.Update("--columns", "event_id=uid,payload=body")

	o.Succeed("dead-letter", "retry", id)
	o.WaitStored(1)

	if m := o.Stored()[0]; m.Header.Get("Outbox-Event-Id") != id || string(m.Data) != `{"n": 1}` {
		t.Errorf("got body %q and headers %v", m.Data, m.Header)
	}
}

func TestSwappedTableIsPublishedByItsHint(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	o.Insert("before", 2)
	o.ExpectAll()
	want := o.Rows()

	o.Exec("ALTER TABLE outbox RENAME TO outbox_old; CREATE TABLE outbox (LIKE outbox_old INCLUDING ALL)")
	o.Insert("after", 2)

	hint := fmt.Sprint(f.WaitState("failed")["hint"])
	e2e.ExpectContains(t, hint, "SET TABLE public.outbox")
	o.Exec(hint)

	o.WaitStored(4)
	o.ExpectStored(append(want, o.Rows()...)...)
}

func TestOnlyTheColumnsFoundBySetupAreUsed(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t), e2e.WithTable(`
		CREATE TABLE outbox (
			id bigserial PRIMARY KEY, event_id uuid UNIQUE DEFAULT gen_random_uuid(), aggregate_type text, aggregate_id text,
			aggregate_version bigint, event_type text, payload jsonb, traceparent text)`))
	f := o.StartStreaming()

	o.Exec(`ALTER TABLE outbox ADD headers jsonb DEFAULT '{"tenant": "t"}'`)
	o.Insert("unmapped", 1)
	o.ExpectAll()
	o.WaitConfirmed()

	o.Exec("ALTER TABLE outbox DROP traceparent")
	o.Insert("mapped", 1)
	e2e.ExpectContains(t, fmt.Sprint(f.WaitState("failed")["reason"]), "traceparent")

	o.Update("--columns", "traceparent=,headers=headers")
	o.ExpectAll()

	if stored := o.Stored(); stored[0].Header.Get("tenant") != "" || stored[1].Header.Get("tenant") != "t" {
		t.Errorf("got headers %v and %v, want a tenant only in the second", stored[0].Header, stored[1].Header)
	}
}
