package reconcile

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/decode"
	"github.com/outbox-cdc/outbox-cdc/internal/fault"
	"github.com/outbox-cdc/outbox-cdc/internal/test/outboxtest"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestMain(m *testing.M) {
	stallTimeout = time.Second
	slotPatience = 0

	os.Exit(testenv.Main(m))
}

func expectTransientSlotError(t *testing.T, err error, slot string) {
	t.Helper()

	failure, ok := errors.AsType[*fault.Error](err)
	if !ok || failure.Class != fault.Transient {
		t.Fatalf("got %v, want a transient error", err)
	}
	if !strings.Contains(err.Error(), slot) {
		t.Errorf("error %q does not name slot %s", err, slot)
	}
}

// rowCounts is how Verify has classified the rows.
type rowCounts struct {
	checked  int64
	agedOut  int64
	inStream int64
}

func expectVerified(t *testing.T, f *outboxtest.Fixture, conn *pgx.Conn, stream Stream, want rowCounts) {
	t.Helper()

	result, err := Verify(f.Context(), conn, stream, f.Outbox, VerifyOptions{})
	if err != nil {
		t.Fatal(err)
	}

	got := rowCounts{checked: result.Checked, agedOut: result.AgedOutCount, inStream: result.InStream}
	if !result.OK || got != want {
		t.Errorf("got %+v, want OK and %+v", result, want)
	}
}

func TestStalledLeaderFailsVerifyAndWait(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	f.Insert(20)
	f.HoldSlot()

	_, err := Verify(f.Context(), f.Connect(), outboxtest.Stream{}, f.Outbox, VerifyOptions{})
	expectTransientSlotError(t, err, f.Outbox.Slot)

	err = Wait(f.Context(), f.Connect(), nil, f.Outbox, 100*time.Millisecond)
	expectTransientSlotError(t, err, f.Outbox.Slot)
}

func TestRestartedIDsDoNotMakeOldRowsMissing(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})
	f.Exec("ALTER TABLE outbox ALTER id RESTART 1000")
	f.Insert(20)
	f.Exec("ALTER TABLE outbox ALTER id RESTART 1")
	f.Insert(20)
	stream := f.Deliver()

	// These stay in the slot.
	f.Insert(20)

	for _, agedOut := range []int64{0, 10, 20, 30} {
		conn := f.Connect()
		expectVerified(t, f, conn, stream[agedOut:], rowCounts{checked: 60, agedOut: agedOut, inStream: 40 - agedOut})
		conn.Close(t.Context())
	}
}

const hashPartitionedTableSQL = `
	CREATE TABLE outbox (
		id bigserial, event_id uuid DEFAULT gen_random_uuid() UNIQUE,
		aggregate_type text, aggregate_id text, event_type text, payload jsonb
	) PARTITION BY HASH (event_id);
	CREATE TABLE outbox_0 PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 0);
	CREATE TABLE outbox_1 PARTITION OF outbox FOR VALUES WITH (MODULUS 2, REMAINDER 1)`

func TestOverlappingTransactionsAreNeverReportedMissing(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{CreateTable: hashPartitionedTableSQL})

	// The rows of this transaction are the oldest by every column, but it commits second.
	err := pgx.BeginFunc(t.Context(), f.Connect(), func(tx pgx.Tx) error {
		_, err := tx.Exec(t.Context(), outboxtest.InsertSQL(20))
		f.Insert(20)

		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	f.Insert(20)
	f.Insert(20)
	stream := f.Deliver()

	// These stay in the slot.
	f.Insert(20)

	verifyConn := f.Connect()
	expectVerified(t, f, verifyConn, stream[20:], rowCounts{checked: 100, agedOut: 20, inStream: 60})

	// The last two transactions are lost with the slot.
	f.Exec("SELECT pg_drop_replication_slot('" + f.Outbox.Slot + "')")
	f.Exec("DELETE FROM outbox_receipt WHERE last_seq > 60")

	// Recover is locked out for as long as the session of Verify exists.
	opts := RecoverOptions{NoFailover: true, Log: slog.New(slog.DiscardHandler)}
	_, err = Recover(f.Context(), f.Connect(), stream[20:60], f.Outbox, opts)
	expectTransientSlotError(t, err, f.Outbox.Slot)
	verifyConn.Close(t.Context())

	result, err := Recover(f.Context(), f.Connect(), stream[20:60], f.Outbox, opts)
	if err != nil {
		t.Fatal(err)
	}
	if result.Queued != 40 || !result.Replaced {
		t.Errorf("got %+v, want 40 rows queued in a new slot", result)
	}

	reasons := map[string]string{}
	for _, event := range f.PendingEvents() {
		reasons[string(event.Value(decode.FieldEventID))] = event.Republished
	}

	for _, lost := range stream[60:] {
		if reasons[lost.EventID] != "recover" {
			t.Errorf("event %s was not queued by recover", lost.EventID)
		}
	}
}

// beforeRetry is a pgx tracer that calls a function when the lock is tried for the second time.
type beforeRetry struct {
	attempts int
	call     func()
}

func (r *beforeRetry) TraceQueryStart(ctx context.Context, _ *pgx.Conn, query pgx.TraceQueryStartData) context.Context {
	if query.SQL == tryLockSQL {
		r.attempts++
		if r.attempts == 2 {
			r.call()
		}
	}

	return ctx
}

func (*beforeRetry) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

func TestAutomaticRecoverDoesNotRepeatAnother(t *testing.T) {
	t.Parallel()

	f := outboxtest.New(t, outboxtest.Options{})

	other := f.Connect()
	if _, err := other.Exec(f.Context(), tryLockSQL, f.Outbox.Slot); err != nil {
		t.Fatal(err)
	}

	// If Recover waited, the other one would finish, and Recover would scan the table again.
	connConfig := other.Config()
	connConfig.Tracer = &beforeRetry{call: func() { _ = other.Close(f.Context()) }}

	conn, err := pgx.ConnectConfig(f.Context(), connConfig)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close(f.Context()) }()

	opts := RecoverOptions{Automatic: true, Log: slog.New(slog.DiscardHandler)}
	_, err = Recover(f.Context(), conn, outboxtest.Stream{}, f.Outbox, opts)
	expectTransientSlotError(t, err, f.Outbox.Slot)
}
