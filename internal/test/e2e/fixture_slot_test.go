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

// emitMarker commits a message to the WAL, and returns an LSN after every earlier commit. With
// synchronous replication, emitMarker blocks until the standby server has received the message.
func emitMarker(tb testing.TB, databaseURL string) string {
	tb.Helper()

	// The message is transactional because an idle server can otherwise take seconds to flush it.
	const emitSQL = "SELECT pg_logical_emit_message(true, 'test', '')::text"

	values, err := testenv.TryQuery(testenv.Context(tb, walTimeout), databaseURL, emitSQL)
	if err != nil {
		tb.Fatalf("commit a marker to the WAL: %v", err)
	}

	return values[0]
}

// waitConfirmed waits until the slot has confirmed every transaction committed so far, and no event is
// queued. Unlike deliverAll, it tolerates a gap and a slot that is being replaced.
func (o *outbox) waitConfirmed() {
	o.tb.Helper()

	const confirmedSQL = "SELECT confirmed_flush_lsn >= $1::text::pg_lsn FROM pg_replication_slots WHERE slot_name = $2"

	markerLSN := emitMarker(o.tb, o.databaseURL)
	testenv.Eventually(o.tb, walTimeout, func() error {
		ctx := testenv.Context(o.tb, testenv.Timeout)
		confirmed, err := testenv.TryQuery(ctx, o.databaseURL, confirmedSQL, markerLSN, o.slot)
		if err != nil {
			return err
		}
		if !slices.Equal(confirmed, []string{"t"}) {
			return fmt.Errorf("slot %s has not confirmed %s: %v", o.slot, markerLSN, confirmed)
		}

		return o.checkNothingQueued(ctx)
	})
}

// checkNothingQueued returns an error while any leader has yet to publish events from a table.
func (o *outbox) checkNothingQueued(ctx context.Context) error {
	const (
		schemasSQL = "SELECT relnamespace::regnamespace::text FROM pg_class WHERE relname = 'outbox_receipt'"
		queuedSQL  = `
			SELECT id::text FROM %s.outbox_receipt WHERE state = 'queued'
			UNION ALL
			SELECT id::text FROM %[1]s.outbox_request`
	)

	schemas, err := testenv.TryQuery(ctx, o.databaseURL, schemasSQL)
	if err != nil {
		return err
	}

	for _, schema := range schemas {
		queued, err := testenv.TryQuery(ctx, o.databaseURL, fmt.Sprintf(queuedSQL, schema))
		if err != nil {
			return err
		}
		if len(queued) > 0 {
			return fmt.Errorf("the queue in schema %s has %d entries", schema, len(queued))
		}
	}

	return nil
}

// confirmed returns the slot's confirmed LSN.
func (o *outbox) confirmed() pglogrepl.LSN {
	o.tb.Helper()

	const sql = "SELECT confirmed_flush_lsn::text FROM pg_replication_slots WHERE slot_name = $1"
	return parseLSN(o.tb, o.value(sql, o.slot))
}

func parseLSN(tb testing.TB, text string) pglogrepl.LSN {
	tb.Helper()

	lsn, err := pglogrepl.ParseLSN(text)
	if err != nil {
		tb.Fatalf("position %q: %v", text, err)
	}

	return lsn
}

// waitSlotReaches waits until the slot's confirmed LSN is at or after lsn.
func (o *outbox) waitSlotReaches(lsn string, timeout time.Duration) {
	o.tb.Helper()

	want := parseLSN(o.tb, lsn)
	testenv.Eventually(o.tb, timeout, func() error {
		if confirmedLSN := o.confirmed(); confirmedLSN < want {
			return fmt.Errorf("the slot is at %s, want at least %s", confirmedLSN, want)
		}
		return nil
	})
}

// waitSlotNeedsNoOlderWAL waits until the slot's restart LSN is past the WAL written so far, and
// thus past the standby's base backup. It requires a running forwarder.
func (o *outbox) waitSlotNeedsNoOlderWAL() {
	o.tb.Helper()

	const restartedSQL = "SELECT restart_lsn >= $1::text::pg_lsn FROM pg_replication_slots WHERE slot_name = $2"

	markerLSN := emitMarker(o.tb, o.databaseURL)

	// The restart LSN moves to a standby snapshot, which each checkpoint logs. PostgreSQL ignores a
	// snapshot while an earlier one is unconfirmed, so one checkpoint is not always enough.
	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		o.exec("CHECKPOINT")
		o.waitConfirmed()

		if o.query(restartedSQL, markerLSN, o.slot)[0] != "t" {
			return fmt.Errorf("the slot still needs WAL before %s", markerLSN)
		}
		return nil
	})
}

// waitStatusUpdates waits until the server has received n more standby status updates.
func (o *outbox) waitStatusUpdates(n int) {
	o.tb.Helper()

	const replyTimeSQL = `
		SELECT r.reply_time::text
		FROM pg_replication_slots s
		JOIN pg_stat_replication r ON r.pid = s.active_pid
		WHERE s.slot_name = $1`

	replyTime := func() string { return strings.Join(o.query(replyTimeSQL, o.slot), "") }

	last := replyTime()
	for range n {
		testenv.Eventually(o.tb, testenv.Timeout, func() error {
			now := replyTime()
			if now == "" || now == last {
				return fmt.Errorf("no new status update on slot %s: reply time is %q", o.slot, now)
			}

			last = now
			return nil
		})
	}
}

// walsenderPID returns the PID of the walsender that holds the slot, or "" if the slot is inactive.
func (o *outbox) walsenderPID() string {
	o.tb.Helper()

	const sql = "SELECT active_pid::text FROM pg_replication_slots WHERE slot_name = $1 AND active"
	return strings.Join(o.query(sql, o.slot), "")
}

// writeUnrelatedWAL commits two transactions without events, and returns an LSN between them.
func writeUnrelatedWAL(tb testing.TB, databaseURL string) string {
	tb.Helper()

	const emitMessage = "SELECT pg_logical_emit_message(true, 'neighbour', repeat('x', 10000))"

	testenv.Exec(tb, databaseURL, emitMessage)
	lsn := testenv.Query(tb, databaseURL, "SELECT pg_current_wal_lsn()::text")[0]
	testenv.Exec(tb, databaseURL, emitMessage)

	return lsn
}

// advanceWALSegments switches to a new WAL segment n times.
func (o *outbox) advanceWALSegments(n int) {
	o.tb.Helper()

	for range n {
		// pg_switch_wal does nothing if the current segment is empty.
		o.exec("SELECT pg_logical_emit_message(true, 'wal', '')", "SELECT pg_switch_wal()")
	}
}

// storeUnconfirmed runs a forwarder that delivers one event normally, then stores the n events of
// insert and is killed before their confirmation reaches PostgreSQL.
func (o *outbox) storeUnconfirmed(n int, insert func()) {
	o.tb.Helper()

	postgres, _ := o.useProxies()
	f := o.startStreaming()
	o.insert(testenv.UniqueName("confirmed"), 1)
	o.waitConfirmed()

	js := testenv.JetStream(o.tb, o.natsURL)
	before, err := o.state(js)
	if err != nil {
		o.tb.Fatal(err)
	}

	postgres.Hold(testenv.ToServer)
	insert()
	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		state, err := o.state(js)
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
	o.bypassProxies()
}

// createSlot creates the outbox's slot as another program would, without a recovery.
func (o *outbox) createSlot() {
	o.tb.Helper()

	o.query("SELECT pg_create_logical_replication_slot($1, 'pgoutput')::text", o.slot)
}

// dropSlot drops the slot, terminating its walsender if it is active.
func (o *outbox) dropSlot() {
	o.tb.Helper()

	const terminate = "SELECT pg_terminate_backend(active_pid)::text FROM pg_replication_slots WHERE slot_name = $1 AND active"
	const drop = "SELECT pg_drop_replication_slot(slot_name)::text FROM pg_replication_slots WHERE slot_name = $1"

	ctx := testenv.Context(o.tb, testenv.Timeout)
	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		if _, err := testenv.TryQuery(ctx, o.databaseURL, terminate, o.slot); err != nil {
			return err
		}

		_, err := testenv.TryQuery(ctx, o.databaseURL, drop, o.slot)
		return err
	})
}

func (o *outbox) publishTable() {
	o.tb.Helper()
	o.exec("ALTER PUBLICATION " + o.slot + " ADD TABLE outbox")
}

// gapSize is the number of events that each test makes the slot skip.
const gapSize = 3

func skipByAdvancingSlot(o *outbox) {
	o.insert("skipped", gapSize)
	o.advanceSlot()
}

// advanceSlot moves the slot to the end of the WAL.
func (o *outbox) advanceSlot() {
	o.tb.Helper()

	// The walsender of a stopped forwarder may hold the slot a little longer.
	const advance = "SELECT pg_replication_slot_advance($1, pg_current_wal_lsn())::text"
	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		_, err := testenv.TryQuery(o.tb.Context(), o.databaseURL, advance, o.slot)
		return err
	})
}

func skipByDroppingSlot(o *outbox) {
	o.insert("skipped", gapSize)
	o.dropSlot()
}

func skipByRecreatingSlot(o *outbox) {
	o.insert("skipped", gapSize)
	o.dropSlot()
	o.createSlot()
}

// missByChangingPublication uses one transaction, so that no other session ever sees the change.
func missByChangingPublication(o *outbox) {
	o.exec(fmt.Sprintf(`
		ALTER PUBLICATION %[1]s DROP TABLE outbox;
		SELECT outbox_append('order', 'skipped', 'placed', '{}') FROM generate_series(1, %[2]d);
		ALTER PUBLICATION %[1]s ADD TABLE outbox`, o.slot, gapSize))
}
