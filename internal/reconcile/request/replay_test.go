package request

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/test/outboxtest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func TestSelectedEventsAreFoundByIndex(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	f.Exec("ALTER TABLE outbox ALTER aggregate_id TYPE bigint USING 0")
	f.Exec("CREATE INDEX ON outbox (occurred_at)")

	table, err := outboxtable.Describe(f.Context(), f.Conn, f.Outbox)
	if err != nil {
		t.Fatal(err)
	}

	if _, err := f.Conn.Exec(f.Context(), "SET enable_seqscan = off"); err != nil {
		t.Fatal(err)
	}

	for _, selection := range []outboxtable.Selection{
		{EventIDs: []string{"00000000-0000-4000-8000-000000000001"}},
		{AggregateType: "order", AggregateID: "1"},
		{Since: time.Now()},
		{Until: time.Now()},
	} {
		condition, args, err := selection.Condition(table)
		if err != nil {
			t.Fatal(err)
		}

		var plan string

		explain := "EXPLAIN (FORMAT YAML) " + table.SQL(countSelectedSQL+namedRowsSQL, "{selection}", condition)
		if err := f.Conn.QueryRow(f.Context(), explain, args...).Scan(&plan); err != nil {
			t.Fatal(err)
		}

		// The only filter is the one for rows without an event ID.
		rest := strings.ReplaceAll(plan, `Filter: "(concat(event_id) <> ''::text)"`, "")
		if !strings.Contains(plan, "Index Cond") || strings.Contains(rest, "Filter") {
			t.Errorf("%+v is not resolved by an index alone:\n%s", selection, plan)
		}
	}
}

func TestReplayCountsTheRowsThatItQueues(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	f.Insert(2)

	got, err := Replay(f.Context(), f.Connect(), f.Outbox, ReplayOptions{
		Selection: outboxtable.Selection{Since: time.Unix(0, 0)},
		Confirm: func(int64) error {
			f.Insert(1)
			return nil
		},
	})
	if want := (ReplayResult{Queued: 3, Selected: 3}); err != nil || got != want {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
}

func TestReplayAcceptsARepeatedEventID(t *testing.T) {
	t.Parallel()

	const id = "00000000-0000-4000-8000-000000000001"

	f := outboxtest.New(t, outboxtest.Options{})
	f.Insert(1)
	f.Exec("UPDATE outbox SET event_id = '" + id + "'")

	got, err := Replay(f.Context(), f.Connect(), f.Outbox, ReplayOptions{Selection: outboxtable.Selection{EventIDs: []string{id, id}}})
	if want := (ReplayResult{Queued: 1, Selected: 1}); err != nil || got != want {
		t.Errorf("got %+v, %v, want %+v", got, err, want)
	}
}
