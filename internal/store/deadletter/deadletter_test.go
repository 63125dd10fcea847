package deadletter_test

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"testing"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/store/deadletter"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/test/outboxtest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func newBatch(walsenderPID uint32, events ...*decode.Event) deadletter.Batch {
	batch := deadletter.Batch{Source: outboxtest.Source, WalsenderPID: walsenderPID}

	for _, event := range events {
		batch.Entries = append(batch.Entries, deadletter.Entry{
			Event:      event,
			Subject:    "a.b",
			ReasonCode: "too-large",
			Reason:     "is too large",
		})
	}

	return batch
}

func mustStore(t *testing.T, f *outboxtest.Fixture, walsenderPID uint32, events ...*decode.Event) pglogrepl.LSN {
	t.Helper()

	storedLSN, err := deadletter.Store(f.Context(), f.Conn, f.Outbox, newBatch(walsenderPID, events...))
	if err != nil {
		t.Fatal(err)
	}

	return storedLSN
}

func TestDeadLetterIsStoredOncePerPosition(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	f.Exec(`
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
		VALUES ('order', '1', 'placed', '{"a": 1}'), ('order', '2', 'placed', NULL)`)
	events := f.PendingEvents()
	pid := f.HoldSlot()

	mustStore(t, f, pid, events[0])
	mustStore(t, f, pid, events[0])
	mustStore(t, f, pid, events[1])

	f.ExpectRows(`
		SELECT concat_ws('|', source, position, subject, event->>'payload', event->>'aggregate_id', event ? 'topic', attempts)
		FROM outbox_cdc.outbox_dead_letter
		ORDER BY id`,
		fmt.Sprintf(`%s|%s|a.b|{"a": 1}|1|f|1`, outboxtest.Source, events[0].Position),
		fmt.Sprintf(`%s|%s|a.b|2|f|1`, outboxtest.Source, events[1].Position))
}

func TestPositionsAreSelectedByCommitLSN(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	f.Insert(2)
	events := f.PendingEvents()
	commitLSN := events[0].Position.CommitLSN

	storedLSN := mustStore(t, f, f.HoldSlot(), events...)
	if storedLSN <= commitLSN {
		t.Errorf("stored at %s, want after the commit at %s", storedLSN, commitLSN)
	}

	for fromLSN, want := range map[pglogrepl.LSN]map[decode.Position]bool{
		commitLSN:     {events[0].Position: true, events[1].Position: true},
		commitLSN + 1: {},
	} {
		got, gotLSN, err := deadletter.PositionsFrom(f.Context(), f.Conn, f.Outbox, outboxtest.Source, fromLSN)
		if err != nil {
			t.Fatal(err)
		}
		if !maps.Equal(got, want) || gotLSN < storedLSN {
			t.Errorf("from %s: got %v at %s, want %v at or after %s", fromLSN, got, gotLSN, want, storedLSN)
		}
	}
}

func TestCountIgnoresOtherSources(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	f.Insert(2)
	events := f.PendingEvents()
	mustStore(t, f, f.HoldSlot(), events...)

	for source, want := range map[string]int64{"shop": 2, "op": 0} {
		outbox := f.Outbox
		outbox.Source = source

		if got, err := deadletter.Count(f.Context(), f.Conn, outbox); err != nil || got.DeadLetters != want {
			t.Errorf("source %q: got %d, %v, want %d", source, got, err, want)
		}
	}
}

func TestOnlyTheLeaderStoresDeadLetters(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	otherPID := f.HoldSlot() + 1

	_, err := deadletter.Store(f.Context(), f.Conn, f.Outbox, newBatch(otherPID, &decode.Event{}))
	if failure, ok := errors.AsType[*fault.Error](err); !ok || failure.Class != fault.Transient {
		t.Errorf("got %v, want a transient error", err)
	}

	f.ExpectRows("SELECT id FROM outbox_cdc.outbox_dead_letter")
}

func TestRowAndCopyEqualTheOriginal(t *testing.T) {
	t.Parallel()

	// These are types and values that a round trip through JSON could easily alter.
	f := outboxtest.New(t, outboxtest.Options{
		Columns: "event_id=key,event_version=,occurred_at=at,kind=kind,f=f",
		CreateTable: `
			CREATE TYPE kind AS ENUM ('a b');
			CREATE TABLE outbox (
				reason text, key char(9) UNIQUE, aggregate_type text, aggregate_id bigint, event_type kind,
				payload bytea, headers json, at timestamptz, kind kind[], f float8)`,
	})
	f.Exec(`
		INSERT INTO outbox VALUES (
			'r', 'k', '', 7, 'a b',
			'\x00ff5c', '{"a":  "\u0000", "a": "ä"}', '0044-03-15 BC', '{a b}', 0.1::float8 + 0.2)`)
	f.Exec("INSERT INTO outbox (key) VALUES ('l')")

	originals := f.PendingEvents()
	mustStore(t, f, f.HoldSlot(), originals...)

	table, err := outboxtable.Describe(f.Context(), f.Conn, f.Outbox)
	if err != nil {
		t.Fatal(err)
	}

	for i, original := range originals {
		rows, err := table.ReadRows(f.Context(), f.Conn, []string{string(original.Value(decode.FieldEventID))})
		if err != nil {
			t.Fatal(err)
		}

		copied, err := deadletter.ReadCopies(f.Context(), f.Conn, f.Outbox, table, []int64{int64(i + 1)})
		if err != nil {
			t.Fatal(err)
		}

		expectSameValues(t, original, rows[0])
		expectSameValues(t, original, copied[0])
	}
}

func expectSameValues(t *testing.T, original, retry *decode.Event) {
	t.Helper()

	if retry == nil {
		t.Fatalf("event %q was not found", original.Value(decode.FieldEventID))
	}

	for field := range decode.Field(decode.NumFields) {
		got := retry.Value(field)
		want := original.Value(field)

		agreeOnNull := (got == nil) == (want == nil)
		if !slices.Equal(got, want) || !agreeOnNull {
			t.Errorf("%s is %q, want %q", field, got, want)
		}
	}

	for i := range 2 {
		if !slices.Equal(retry.Extra(i), original.Extra(i)) {
			t.Errorf("extra column %d is %q, want %q", i, retry.Extra(i), original.Extra(i))
		}
	}
}

func TestDeadLetterBatchesKeepOrderAndCountAttempts(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{
		CreateTable: `
			CREATE TABLE outbox (event_id text UNIQUE, aggregate_type text, aggregate_id text, event_type text, payload text)`,
	})

	// Each event ID occurs four times.
	for _, numbers := range []string{"0, 999", "1000, 1999", "2000, 2999", "3000, 3999"} {
		f.Exec("DELETE FROM outbox", "INSERT INTO outbox SELECT n % 1000, 'a', 'b', 'c', n FROM generate_series("+numbers+") n")
	}

	events := f.PendingEvents()
	pid := f.HoldSlot()

	// A batch may be empty, repeat an event, or overlap an earlier one.
	mustStore(t, f, pid)
	mustStore(t, f, pid, events[0], events[0])
	mustStore(t, f, pid, events[:1500]...)
	mustStore(t, f, pid, events[500:]...)

	f.ExpectRows(`
		SELECT concat_ws('|', count(*), bool_and((event->>'payload')::int = n), bool_and(attempts = n / 1000 + 1))
		FROM (SELECT *, row_number() OVER (ORDER BY id) - 1 AS n FROM outbox_cdc.outbox_dead_letter) numbered`,
		"4000|t|t")
}
