package outboxtable_test

import (
	"maps"
	"os"
	"slices"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/store/outboxtable"
	"github.com/outbox-cdc/outbox-cdc/internal/test/outboxtest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

// newTable returns an outbox table whose event ID has the given type.
func newTable(t *testing.T, idType string) (*outboxtest.Fixture, outboxtable.Table) {
	t.Helper()

	return newTableWithPayload(t, idType, "text")
}

func newTableWithPayload(t *testing.T, idType, payloadType string) (*outboxtest.Fixture, outboxtable.Table) {
	t.Helper()

	f := outboxtest.New(t, outboxtest.Options{BeforeSetup: true, CreateTable: `
		CREATE DOMAIN positive AS int CHECK (VALUE > 0);
		CREATE DOMAIN positive_required AS positive NOT NULL;
		CREATE TABLE outbox (event_id ` + idType + ` PRIMARY KEY, aggregate_type text, aggregate_id text, event_type text, payload ` + payloadType + `)`,
	})

	table, err := outboxtable.Describe(f.Context(), f.Conn, f.Outbox)
	if err != nil {
		t.Fatal(err)
	}

	return f, table
}

// readIDs returns the IDs of the events that ReadRows returns, with "-" for a missing row.
func readIDs(t *testing.T, f *outboxtest.Fixture, table outboxtable.Table, ids []string) []string {
	t.Helper()

	events, err := table.ReadRows(f.Context(), f.Conn, ids)
	if err != nil || len(events) == 0 {
		t.Fatalf("got %d events, %v", len(events), err)
	}

	got := slices.Repeat([]string{"-"}, len(events))

	for i, event := range events {
		if event != nil {
			got[i] = string(event.Value(decode.FieldEventID))
		}
	}

	return got
}

func TestReadRowsReturnsABoundedPrefix(t *testing.T) {
	t.Parallel()

	const countLocksSQL = `
		SELECT count(*)
		FROM pg_locks
		WHERE relation = 'outbox'::regclass AND mode = 'AccessShareLock'
		  AND database = (SELECT oid FROM pg_database WHERE datname = current_database())`

	f, table := newTable(t, "int")
	f.Exec("INSERT INTO outbox (event_id, payload) SELECT n, repeat('x', 3 << 20) FROM generate_series(1, 5) n")
	f.Exec("INSERT INTO outbox (event_id, payload) VALUES (6, repeat('x', 9 << 20))")

	for _, tc := range []struct{ ids, want []string }{
		{ids: []string{"5", "9", "1", "4", "2", "3"}, want: []string{"5", "-", "1", "4"}},
		{ids: []string{"6", "1"}, want: []string{"6"}},
	} {
		if got := readIDs(t, f, table, tc.ids); !slices.Equal(got, tc.want) {
			t.Errorf("got %q, want %q", got, tc.want)
		}

		if conn := f.Conn.PgConn(); conn.IsBusy() || conn.TxStatus() != 'I' {
			t.Fatal("the connection is still in use")
		}

		f.ExpectRows(countLocksSQL, "0")
	}
}

func TestIDThatDoesNotFitHasNoRow(t *testing.T) {
	t.Parallel()

	for _, tc := range []struct{ idType, valid, invalid string }{
		{idType: "uuid", valid: "00000000-0000-4000-8000-000000000001", invalid: "7"},
		{idType: "int", valid: "1", invalid: "99999999999"},
		{idType: "positive", valid: "1", invalid: "-1"},
		{idType: "positive_required", valid: "1", invalid: "-1"},
		{idType: "varchar(3)", valid: "abc", invalid: "abcd"},
		{idType: "char(3)", valid: "a", invalid: "a  d"},
		{idType: "inet", valid: "10.0.0.1", invalid: "x"},
	} {
		t.Run(tc.idType, func(t *testing.T) {
			f, table := newTable(t, tc.idType)
			f.Exec("INSERT INTO outbox VALUES ('" + tc.valid + "')")

			ids := []string{tc.invalid, tc.valid, "", tc.invalid, tc.valid}

			existing, err := table.Existing(f.Context(), f.Conn, ids)
			if err != nil || !maps.Equal(existing, map[string]bool{tc.valid: true}) {
				t.Errorf("got %v, %v, want only %q", existing, err, tc.valid)
			}

			var got []string
			for len(got) < len(ids) {
				got = append(got, readIDs(t, f, table, ids[len(got):])...)
			}

			if want := []string{"-", tc.valid, "-", "-", tc.valid}; !slices.Equal(got, want) {
				t.Errorf("got %q, want %q", got, want)
			}
		})
	}
}
