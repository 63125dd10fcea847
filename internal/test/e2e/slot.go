package e2e

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pglogrepl"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file observes the replication slot, writes WAL for it to read, and makes it miss rows.

// walTimeout is how long a slot or a standby server may take to reach an LSN. It allows for a
// standby that first has to be rewound and restarted.
const walTimeout = 4 * testenv.Timeout

// EmitMarker commits a message to the WAL, and returns an LSN after every earlier commit. With
// synchronous replication, EmitMarker blocks until the standby server has received the message.
func EmitMarker(tb testing.TB, databaseURL string) string {
	tb.Helper()

	// The message is transactional because an idle server can otherwise take seconds to flush it.
	const emitSQL = "SELECT pg_logical_emit_message(true, 'test', '')::text"

	values, err := testenv.TryQuery(testenv.Context(tb, walTimeout), databaseURL, emitSQL)
	if err != nil {
		tb.Fatalf("commit a marker to the WAL: %v", err)
	}

	return values[0]
}

// WaitConfirmed waits until the slot has confirmed every transaction committed so far, and no event is
// queued. Unlike DeliverAll, it tolerates a gap and a slot that is being replaced.
func (o *Outbox) WaitConfirmed() {
	o.TB.Helper()

	const confirmedSQL = "SELECT confirmed_flush_lsn >= $1::text::pg_lsn FROM pg_replication_slots WHERE slot_name = $2"

	markerLSN := EmitMarker(o.TB, o.DatabaseURL)
	testenv.Eventually(o.TB, walTimeout, func() error {
		ctx := testenv.Context(o.TB, testenv.Timeout)
		confirmed, err := testenv.TryQuery(ctx, o.DatabaseURL, confirmedSQL, markerLSN, o.Slot)
		if err != nil {
			return err
		}
		if !slices.Equal(confirmed, []string{"t"}) {
			return fmt.Errorf("slot %s has not confirmed %s: %v", o.Slot, markerLSN, confirmed)
		}

		return o.checkNothingQueued(ctx)
	})
}

// checkNothingQueued returns an error while any leader has yet to publish events from a table.
func (o *Outbox) checkNothingQueued(ctx context.Context) error {
	const (
		schemasSQL = "SELECT relnamespace::regnamespace::text FROM pg_class WHERE relname = 'outbox_receipt'"
		queuedSQL  = `
			SELECT id::text FROM %s.outbox_receipt WHERE state = 'queued'
			UNION ALL
			SELECT id::text FROM %[1]s.outbox_request`
	)

	schemas, err := testenv.TryQuery(ctx, o.DatabaseURL, schemasSQL)
	if err != nil {
		return err
	}

	for _, schema := range schemas {
		queued, err := testenv.TryQuery(ctx, o.DatabaseURL, fmt.Sprintf(queuedSQL, schema))
		if err != nil {
			return err
		}
		if len(queued) > 0 {
			return fmt.Errorf("the queue in schema %s has %d entries", schema, len(queued))
		}
	}

	return nil
}

// Confirmed returns the slot's confirmed LSN.
func (o *Outbox) Confirmed() pglogrepl.LSN {
	o.TB.Helper()

	const sql = "SELECT confirmed_flush_lsn::text FROM pg_replication_slots WHERE slot_name = $1"
	return ParseLSN(o.TB, o.Value(sql, o.Slot))
}

func ParseLSN(tb testing.TB, text string) pglogrepl.LSN {
	tb.Helper()

	lsn, err := pglogrepl.ParseLSN(text)
	if err != nil {
		tb.Fatalf("position %q: %v", text, err)
	}

	return lsn
}

// WaitSlotReaches waits until the slot's confirmed LSN is at or after lsn.
func (o *Outbox) WaitSlotReaches(lsn string, timeout time.Duration) {
	o.TB.Helper()

	want := ParseLSN(o.TB, lsn)
	testenv.Eventually(o.TB, timeout, func() error {
		if confirmedLSN := o.Confirmed(); confirmedLSN < want {
			return fmt.Errorf("the slot is at %s, want at least %s", confirmedLSN, want)
		}
		return nil
	})
}

// WaitSlotNeedsNoOlderWAL waits until the slot's restart LSN is past the WAL written so far, and
// thus past the standby's base backup. It requires a running forwarder.
func (o *Outbox) WaitSlotNeedsNoOlderWAL() {
	o.TB.Helper()

	const restartedSQL = "SELECT restart_lsn >= $1::text::pg_lsn FROM pg_replication_slots WHERE slot_name = $2"

	markerLSN := EmitMarker(o.TB, o.DatabaseURL)

	// The restart LSN moves to a standby snapshot, which each checkpoint logs. PostgreSQL ignores a
	// snapshot while an earlier one is unconfirmed, so one checkpoint is not always enough.
	testenv.Eventually(o.TB, testenv.Timeout, func() error {
		o.Exec("CHECKPOINT")
		o.WaitConfirmed()

		if o.Query(restartedSQL, markerLSN, o.Slot)[0] != "t" {
			return fmt.Errorf("the slot still needs WAL before %s", markerLSN)
		}
		return nil
	})
}

// WaitStatusUpdates waits until the server has received n more standby status updates.
func (o *Outbox) WaitStatusUpdates(n int) {
	o.TB.Helper()

	const replyTimeSQL = `
		SELECT r.reply_time::text
		FROM pg_replication_slots s
		JOIN pg_stat_replication r ON r.pid = s.active_pid
		WHERE s.slot_name = $1`

	replyTime := func() string { return strings.Join(o.Query(replyTimeSQL, o.Slot), "") }

	last := replyTime()
	for range n {
		testenv.Eventually(o.TB, testenv.Timeout, func() error {
			now := replyTime()
			if now == "" || now == last {
				return fmt.Errorf("no new status update on slot %s: reply time is %q", o.Slot, now)
			}

			last = now
			return nil
		})
	}
}

// WalsenderPID returns the PID of the walsender that holds the slot, or "" if the slot is inactive.
func (o *Outbox) WalsenderPID() string {
	o.TB.Helper()

	const sql = "SELECT active_pid::text FROM pg_replication_slots WHERE slot_name = $1 AND active"
	return strings.Join(o.Query(sql, o.Slot), "")
}

// WriteUnrelatedWAL commits two transactions without events, and returns an LSN between them.
func WriteUnrelatedWAL(tb testing.TB, databaseURL string) string {
	tb.Helper()

	const emitMessage = "SELECT pg_logical_emit_message(true, 'neighbour', repeat('x', 10000))"

	testenv.Exec(tb, databaseURL, emitMessage)
	lsn := testenv.Query(tb, databaseURL, "SELECT pg_current_wal_lsn()::text")[0]
	testenv.Exec(tb, databaseURL, emitMessage)

	return lsn
}

// AdvanceWALSegments switches to a new WAL segment n times.
func (o *Outbox) AdvanceWALSegments(n int) {
	o.TB.Helper()

	for range n {
		// pg_switch_wal does nothing if the current segment is empty.
		o.Exec("SELECT pg_logical_emit_message(true, 'wal', '')", "SELECT pg_switch_wal()")
	}
}

// StoreUnconfirmed runs a forwarder that delivers one event normally, then stores the n events of
// insert and is killed before their confirmation reaches PostgreSQL.
func (o *Outbox) StoreUnconfirmed(n int, insert func()) {
	o.TB.Helper()

	postgres, _ := o.UseProxies()
	f := o.StartStreaming()
	o.Insert(testenv.UniqueName("confirmed"), 1)
	o.WaitConfirmed()

	js := testenv.JetStream(o.TB, o.NATSURL)
	before, err := o.State(js)
	if err != nil {
		o.TB.Fatal(err)
	}

	postgres.Hold(testenv.ToServer)
	insert()
	testenv.Eventually(o.TB, testenv.Timeout, func() error {
		state, err := o.State(js)
		if err != nil {
			return err
		}
		if want := before.LastSeq + uint64(n); state.LastSeq < want {
			return fmt.Errorf("the last sequence is %d, want %d", state.LastSeq, want)
		}
		return nil
	})

	f.Kill()
	postgres.Drop()
	o.BypassProxies()
}

// CreateSlot creates the outbox's slot as another program would, without a recovery.
func (o *Outbox) CreateSlot() {
	o.TB.Helper()

	o.Query("SELECT pg_create_logical_replication_slot($1, 'pgoutput')::text", o.Slot)
}

// DropSlot drops the slot, terminating its walsender if it is active.
func (o *Outbox) DropSlot() {
	o.TB.Helper()

	const terminate = "SELECT pg_terminate_backend(active_pid)::text FROM pg_replication_slots WHERE slot_name = $1 AND active"
	const drop = "SELECT pg_drop_replication_slot(slot_name)::text FROM pg_replication_slots WHERE slot_name = $1"

	ctx := testenv.Context(o.TB, testenv.Timeout)
	testenv.Eventually(o.TB, testenv.Timeout, func() error {
		if _, err := testenv.TryQuery(ctx, o.DatabaseURL, terminate, o.Slot); err != nil {
			return err
		}

		_, err := testenv.TryQuery(ctx, o.DatabaseURL, drop, o.Slot)
		return err
	})
}

func (o *Outbox) PublishTable() {
	o.TB.Helper()
	o.Exec("ALTER PUBLICATION " + o.Slot + " ADD TABLE outbox")
}

// GapSize is the number of events that each test makes the slot skip.
const GapSize = 3

func SkipByAdvancingSlot(o *Outbox) {
	o.Insert("skipped", GapSize)
	o.AdvanceSlot()
}

// AdvanceSlot moves the slot to the end of the WAL.
func (o *Outbox) AdvanceSlot() {
	o.TB.Helper()

	// The walsender of a stopped forwarder may hold the slot a little longer.
	const advance = "SELECT pg_replication_slot_advance($1, pg_current_wal_lsn())::text"
	testenv.Eventually(o.TB, testenv.Timeout, func() error {
		_, err := testenv.TryQuery(o.TB.Context(), o.DatabaseURL, advance, o.Slot)
		return err
	})
}

func SkipByDroppingSlot(o *Outbox) {
	o.Insert("skipped", GapSize)
	o.DropSlot()
}

func SkipByRecreatingSlot(o *Outbox) {
	o.Insert("skipped", GapSize)
	o.DropSlot()
	o.CreateSlot()
}

// MissByChangingPublication uses one transaction, so that no other session ever sees the change.
func MissByChangingPublication(o *Outbox) {
	o.Exec(fmt.Sprintf(`
		ALTER PUBLICATION %[1]s DROP TABLE outbox;
		SELECT outbox_append('order', 'skipped', 'placed', '{}') FROM generate_series(1, %[2]d);
		ALTER PUBLICATION %[1]s ADD TABLE outbox`, o.Slot, GapSize))
}
