package store

import (
	"errors"
	"slices"
	"testing"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const source = "7/shop"

// store stores events as dead letters and returns the LSN.
func (p *place) store(pid uint32, events ...*decode.Event) pglogrepl.LSN {
	p.tb.Helper()

	var letters []DeadLetter
	for _, e := range events {
		letters = append(letters, DeadLetter{
			Source: source, Event: e, Subject: "a.b", ReasonCode: "too-large", Reason: "is too large", Slot: p.Slot, WalsenderPID: pid,
		})
	}

	lsn, err := p.StoreDeadLetters(testenv.Context(p.tb, testenv.Deadline), p.conn, letters)
	if err != nil {
		p.tb.Fatal(err)
	}
	return lsn
}

func TestDeadLetterIsStoredOncePerPosition(t *testing.T) {
	t.Parallel()
	p := newPlace(t, "")
	testenv.Exec(t, p.url, "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '1', 'placed', '{\"a\": 1}'), ('order', '2', 'placed', NULL)")
	events := p.events()
	pid := p.holdSlot()
	first, second := events[0], events[1]
	p.store(pid, first)
	p.store(pid, first)
	storedLSN := p.store(pid, second)
	p.want("SELECT concat_ws('|', source, position, subject, event->>'payload', event->>'aggregate_id', event ? 'topic', attempts) FROM outbox_dead_letter ORDER BY id",
		source+"|"+first.Position.String()+"|a.b|{\"a\": 1}|1|f|1", source+"|"+second.Position.String()+"|a.b|2|f|1")

	ctx := testenv.Context(t, testenv.Deadline)
	known, behindLSN, err := p.DeadLettersFrom(ctx, p.conn, source, first.Position.CommitLSN)
	if err != nil || len(known) != 2 || !known[first.Position] || !known[second.Position] || behindLSN < storedLSN ||
		storedLSN <= first.Position.CommitLSN {
		t.Errorf("got %v up to %s, error %v", known, behindLSN, err)
	}
	if known, _, err := p.DeadLettersFrom(ctx, p.conn, source, first.Position.CommitLSN+1); err != nil || len(known) != 0 {
		t.Errorf("above the commit: got %v, error %v", known, err)
	}
	if count, err := p.CountDeadLetters(ctx, p.conn, "shop"); err != nil || count != 2 {
		t.Errorf("%d are open, error %v", count, err)
	}
	if count, err := p.CountDeadLetters(ctx, p.conn, "op"); err != nil || count != 0 {
		t.Errorf("%d of another outbox are open, error %v", count, err)
	}
}

func TestOnlyTheReaderOfTheSlotStoresDeadLetters(t *testing.T) {
	t.Parallel()
	p := newPlace(t, "")
	pid := p.holdSlot()
	_, err := p.StoreDeadLetters(testenv.Context(t, testenv.Deadline), p.conn,
		[]DeadLetter{{Source: source, Event: &decode.Event{}, ReasonCode: "x", Slot: p.Slot, WalsenderPID: pid + 1}})
	var refused *fault.Error
	if !errors.As(err, &refused) || refused.Class != fault.Transient {
		t.Errorf("got %v", err)
	}
	p.want("SELECT id FROM outbox_dead_letter")
}

// Each type must come back as the slot has sent it.
func TestRetriedEventEqualsTheFirst(t *testing.T) {
	t.Parallel()
	p := newPlace(t, "event_id=key,event_version=,occurred_at=at,kind=kind,f=f",
		`CREATE TYPE kind AS ENUM ('a b'); CREATE TABLE outbox (reason text, key char(9), aggregate_type text, aggregate_id bigint, event_type kind,
		payload bytea, headers json, at timestamptz, kind kind[], f float8)`)
	testenv.Exec(t, p.url, `INSERT INTO outbox VALUES ('r', 'k', '', 7, 'a b', '\x00ff5c', '{"a":  "\u0000", "a": "ä"}', '0044-03-15 BC', '{a b}', 0.1::float8 + 0.2)`, "INSERT INTO outbox (key) VALUES ('l')")
	events := p.events()
	pid := p.holdSlot()
	for _, e := range events {
		p.store(pid, e)
	}
	testenv.Exec(t, p.url, "DELETE FROM outbox") // The retry must use the copies.
	testenv.Exec(t, p.url, "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = '"+p.Slot+"'")
	ctx := testenv.Context(t, testenv.Deadline)
	if sent, err := p.RetryDeadLetters(ctx, p.conn, "shop", nil); err != nil || sent != 2 {
		t.Fatalf("sent %d, error %v", sent, err)
	}
	p.want("SELECT resolution FROM outbox_dead_letter", retried, retried)
	p.want("SELECT reason FROM outbox_replay")
	var again []*decode.Event
	testenv.Eventually(t, testenv.Deadline, func() error { // the walsender may hold the slot for a moment
		if testenv.Query(t, p.url, "SELECT active::text FROM pg_replication_slots WHERE slot_name = $1", p.Slot)[0] == "true" {
			return errors.New("the slot is still in use")
		}
		again = p.events()[2:]
		return nil
	})
	for i, e := range again {
		for f := range decode.NumFields {
			if got, want := e.Value(decode.Field(f)), events[i].Value(decode.Field(f)); string(got) != string(want) ||
				(got == nil) != (want == nil) {
				t.Errorf("event %d: %s is %q, want %q", i, decode.Field(f), got, want)
			}
		}
		if !slices.Equal(e.Extra(0), events[i].Extra(0)) || !slices.Equal(e.Extra(1), events[i].Extra(1)) || e.Republished != "retry" {
			t.Errorf("event %d: %q, %q, republished %q", i, e.Extra(0), e.Extra(1), e.Republished)
		}
	}
}

func TestDeadLetterBatchesKeepOrderAndCountAttempts(t *testing.T) {
	t.Parallel()
	p := newPlace(t, "", "CREATE TABLE outbox (event_id text, aggregate_type text, aggregate_id text, event_type text, payload text)")
	testenv.Exec(t, p.url, "INSERT INTO outbox SELECT n % 1000, 'a', 'b', 'c', n FROM generate_series(0, 3999) n")
	events := p.events()
	pid := p.holdSlot()

	p.store(pid)
	p.store(pid, events[0], events[0])
	p.store(pid, events[:1500]...)
	p.store(pid, events[500:]...)

	p.want(`
		SELECT concat_ws('|', count(*), bool_and((event->>'payload')::int = n), bool_and(attempts = n / 1000 + 1))
		FROM (SELECT *, row_number() OVER (ORDER BY id) - 1 AS n FROM outbox_dead_letter) numbered`,
		"4000|t|t")
}
