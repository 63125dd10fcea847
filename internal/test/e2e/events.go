package e2e

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file writes events to the outbox table, at once or as a continuous load, and lists its rows.

// Insert commits n events, each in its own transaction.
func (o *Outbox) Insert(aggregate string, n int) {
	o.TB.Helper()

	const insertSQL = `
		DO $$ BEGIN
			FOR i IN 1..%d LOOP
				INSERT INTO %s (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
				VALUES ('order', '%s', i, 'placed', jsonb_build_object('n', i));
				COMMIT;
			END LOOP;
		END $$`

	o.Exec(fmt.Sprintf(insertSQL, n, o.Table, aggregate))
}

// InsertTx commits n events in one transaction.
func (o *Outbox) InsertTx(aggregate string, n int) {
	o.TB.Helper()

	const insertSQL = `
		INSERT INTO %s (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		SELECT 'order', '%s', i, 'placed', jsonb_build_object('n', i)
		FROM generate_series(1, %d) i`

	o.Exec(fmt.Sprintf(insertSQL, o.Table, aggregate, n))
}

// InsertPaddedTx commits n events with payloads of the given size in one transaction.
func (o *Outbox) InsertPaddedTx(aggregate string, n, payloadBytes int) {
	o.TB.Helper()

	const insert = `
		INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		SELECT 'order', '%s', i, 'placed', to_jsonb(repeat('x', %d))
		FROM generate_series(1, %d) i`

	o.Exec(fmt.Sprintf(insert, aggregate, payloadBytes, n))
}

// InsertEvent commits one event and returns its id.
func (o *Outbox) InsertEvent(aggregate, payload string, topic ...string) string {
	o.TB.Helper()

	const insertSQL = `
		INSERT INTO %s (aggregate_type, aggregate_id, event_type, topic, payload)
		VALUES ('order', $1, 'placed', nullif($2, ''), $3::text::jsonb)
		RETURNING event_id::text`

	return o.Value(fmt.Sprintf(insertSQL, o.Table), aggregate, strings.Join(topic, ""), payload)
}

const (
	GoldenID    = "0195f2b0-1111-7000-8000-00000000abcd"
	GoldenTrace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"

	// GoldenPayload is the payload as jsonb normalizes it.
	GoldenPayload = `{"id": 12345678901234567890, "big": 1000000000000000000000000000000, ` +
		`"name": "Ångström <&>", "amount": 0.10}`
)

// Golden inserts an event whose message is known byte for byte.
const Golden = `
	INSERT INTO outbox (
		event_id, aggregate_type, aggregate_id, aggregate_version, event_type, event_version,
		headers, payload, traceparent, occurred_at
	) VALUES (
		'` + GoldenID + `', 'order', 'A "1"', 7, 'placed', 2,
		'{"tenant": "blue", "Outbox-Source": "forged"}',
		'{"amount": 0.10, "id": 12345678901234567890, "name": "Ångström <&>", "big": 1e30}',
		'` + GoldenTrace + `', '2026-03-01 12:34:56.7+02'
	)`

// Rows returns the table's event IDs, ordered by row ID.
func (o *Outbox) Rows() []string {
	o.TB.Helper()
	return o.Query("SELECT event_id::text FROM " + o.Table + " ORDER BY id")
}

func (o *Outbox) IDsOf(aggregate string) []string {
	o.TB.Helper()

	return o.Query("SELECT event_id::text FROM outbox WHERE aggregate_id = $1 ORDER BY aggregate_version", aggregate)
}

// Load writes transactions of random size from several sessions, rolls some back, and reconnects
// after failures. A commit may succeed unacknowledged, so only the table shows what was committed.
type Load struct {
	tb      testing.TB
	outbox  *Outbox
	stop    context.CancelFunc
	group   sync.WaitGroup
	Written atomic.Int64 // The number of events in acknowledged commits.
	burst   int          // The maximum number of events per transaction.

	mu           sync.Mutex
	Acknowledged []string // The IDs of the events in acknowledged commits.
}

func (o *Outbox) StartLoad(writers int) *Load {
	o.TB.Helper()

	ctx, stop := context.WithCancel(context.Background())
	l := &Load{
		tb:     o.TB,
		outbox: o,
		stop:   stop,
		burst:  100 * writers,
	}

	for w := range writers {
		random := testenv.Random(o.TB)
		l.group.Go(func() { l.write(ctx, random, fmt.Sprintf("w%d", w)) })
	}

	o.TB.Cleanup(l.End)
	return l
}

// End stops the writers and waits for them.
func (l *Load) End() {
	l.stop()
	l.group.Wait()
}

// WaitWritten waits until n more events have been committed.
func (l *Load) WaitWritten(n int64) {
	l.tb.Helper()

	target := l.Written.Load() + n
	testenv.Eventually(l.tb, 4*testenv.Timeout, func() error {
		if got := l.Written.Load(); got < target {
			return fmt.Errorf("%d events written, want %d", got, target)
		}
		return nil
	})
}

func (l *Load) write(ctx context.Context, random testenv.Generator, aggregate string) {
	for ctx.Err() == nil {
		conn, err := pgx.Connect(ctx, l.outbox.DatabaseURL)
		if err == nil {
			err = l.session(ctx, random, conn, aggregate)
			_ = conn.Close(context.WithoutCancel(ctx))
		}
		if err != nil {
			Pause(ctx, 20*time.Millisecond)
		}
	}
}

const lastVersionSQL = "SELECT coalesce(max(aggregate_version), 0) FROM %s WHERE aggregate_id = $1"

// loadTransactionSQL returns the event IDs, or NULLs if the table has no column named event_id.
const loadTransactionSQL = `
	BEGIN;
	INSERT INTO %s AS inserted (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
	SELECT 'order', '%s', %d + i, 'changed', jsonb_build_object('n', i, 'text', repeat('x', %d))
	FROM generate_series(1, %d) i
	RETURNING to_jsonb(inserted) ->> 'event_id';
	%s`

// session writes transactions on one connection until it fails or ctx is canceled.
func (l *Load) session(ctx context.Context, random testenv.Generator, conn *pgx.Conn, aggregate string) error {
	var version int64
	if err := conn.QueryRow(ctx, fmt.Sprintf(lastVersionSQL, l.outbox.Table), aggregate).Scan(&version); err != nil {
		return err
	}

	for ctx.Err() == nil {
		events := int64(1 + random.IntN(5))
		if random.IntN(10) == 0 {
			events = int64(1 + random.IntN(l.burst))
		}

		end := "COMMIT"
		if random.IntN(8) == 0 {
			end = "ROLLBACK"
		}

		// A canceled statement could still commit after the test has read the table.
		sql := fmt.Sprintf(loadTransactionSQL, l.outbox.Table, aggregate, version, random.IntN(400), events, end)
		results, err := conn.PgConn().Exec(context.WithoutCancel(ctx), sql).ReadAll()
		if err != nil {
			return err
		}
		if end == "COMMIT" {
			version += events
			l.recordAcknowledged(results)
			l.Written.Add(events)
		}

		Pause(ctx, random.Duration(100*time.Millisecond))
	}
	return nil
}

// recordAcknowledged keeps the event IDs that a committed transaction has returned.
func (l *Load) recordAcknowledged(results []*pgconn.Result) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, result := range results {
		for _, row := range result.Rows {
			l.Acknowledged = append(l.Acknowledged, string(row[0]))
		}
	}
}

// Pause paces a load or a fault; no assertion depends on how long it takes.
func Pause(ctx context.Context, d time.Duration) {
	t := time.NewTimer(d)
	defer t.Stop()

	select {
	case <-t.C:
	case <-ctx.Done():
	}
}

const CorrectTopicsSQL = "UPDATE outbox SET topic = NULL"

// InsertUnconvertible commits an event with a byte that has no equivalent in UTF-8. It is in a column that is
// not mapped, so the row can be read from the table.
func (o *Outbox) InsertUnconvertible() {
	o.TB.Helper()

	o.Exec("ALTER TABLE outbox ADD COLUMN note text", `
		INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, note)
		VALUES ('order', 'a', 'placed', '{}', convert_from('\x81', current_setting('server_encoding')))`)
}
