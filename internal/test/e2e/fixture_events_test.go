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

// insert commits n events, each in its own transaction.
func (o *outbox) insert(aggregate string, n int) {
	o.tb.Helper()

	const insertSQL = `
		DO $$ BEGIN
			FOR i IN 1..%d LOOP
				INSERT INTO %s (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
				VALUES ('order', '%s', i, 'placed', jsonb_build_object('n', i));
				COMMIT;
			END LOOP;
		END $$`

	o.exec(fmt.Sprintf(insertSQL, n, o.table, aggregate))
}

// insertTx commits n events in one transaction.
func (o *outbox) insertTx(aggregate string, n int) {
	o.tb.Helper()

	const insertSQL = `
		INSERT INTO %s (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		SELECT 'order', '%s', i, 'placed', jsonb_build_object('n', i)
		FROM generate_series(1, %d) i`

	o.exec(fmt.Sprintf(insertSQL, o.table, aggregate, n))
}

// insertPaddedTx commits n events with payloads of the given size in one transaction.
func (o *outbox) insertPaddedTx(aggregate string, n, payloadBytes int) {
	o.tb.Helper()

	const insert = `
		INSERT INTO outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
		SELECT 'order', '%s', i, 'placed', to_jsonb(repeat('x', %d))
		FROM generate_series(1, %d) i`

	o.exec(fmt.Sprintf(insert, aggregate, payloadBytes, n))
}

// insertEvent commits one event and returns its id.
func (o *outbox) insertEvent(aggregate, payload string, topic ...string) string {
	o.tb.Helper()

	const insertSQL = `
		INSERT INTO %s (aggregate_type, aggregate_id, event_type, topic, payload)
		VALUES ('order', $1, 'placed', nullif($2, ''), $3::text::jsonb)
		RETURNING event_id::text`

	return o.value(fmt.Sprintf(insertSQL, o.table), aggregate, strings.Join(topic, ""), payload)
}

const (
	goldenID    = "0195f2b0-1111-7000-8000-00000000abcd"
	goldenTrace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"

	// goldenPayload is the payload as jsonb normalizes it.
	goldenPayload = `{"id": 12345678901234567890, "big": 1000000000000000000000000000000, ` +
		`"name": "Ångström <&>", "amount": 0.10}`
)

// golden inserts an event whose message is known byte for byte.
const golden = `
	INSERT INTO outbox (
		event_id, aggregate_type, aggregate_id, aggregate_version, event_type, event_version,
		headers, payload, traceparent, occurred_at
	) VALUES (
		'` + goldenID + `', 'order', 'A "1"', 7, 'placed', 2,
		'{"tenant": "blue", "Outbox-Source": "forged"}',
		'{"amount": 0.10, "id": 12345678901234567890, "name": "Ångström <&>", "big": 1e30}',
		'` + goldenTrace + `', '2026-03-01 12:34:56.7+02'
	)`

// rows returns the table's event IDs, ordered by row ID.
func (o *outbox) rows() []string {
	o.tb.Helper()
	return o.query("SELECT event_id::text FROM " + o.table + " ORDER BY id")
}

func (o *outbox) idsOf(aggregate string) []string {
	o.tb.Helper()

	return o.query("SELECT event_id::text FROM outbox WHERE aggregate_id = $1 ORDER BY aggregate_version", aggregate)
}

// load writes transactions of random size from several sessions, rolls some back, and reconnects
// after failures. A commit may succeed unacknowledged, so only the table shows what was committed.
type load struct {
	tb      testing.TB
	outbox  *outbox
	stop    context.CancelFunc
	group   sync.WaitGroup
	written atomic.Int64 // The number of events in acknowledged commits.
	burst   int          // The maximum number of events per transaction.

	mu           sync.Mutex
	acknowledged []string // The IDs of the events in acknowledged commits.
}

func (o *outbox) startLoad(writers int) *load {
	o.tb.Helper()

	ctx, stop := context.WithCancel(context.Background())
	l := &load{
		tb:     o.tb,
		outbox: o,
		stop:   stop,
		burst:  100 * writers,
	}

	for w := range writers {
		random := testenv.Random(o.tb)
		l.group.Go(func() { l.write(ctx, random, fmt.Sprintf("w%d", w)) })
	}

	o.tb.Cleanup(l.end)
	return l
}

// end stops the writers and waits for them.
func (l *load) end() {
	l.stop()
	l.group.Wait()
}

// waitWritten waits until n more events have been committed.
func (l *load) waitWritten(n int64) {
	l.tb.Helper()

	target := l.written.Load() + n
	testenv.Eventually(l.tb, 4*testenv.Timeout, func() error {
		if got := l.written.Load(); got < target {
			return fmt.Errorf("%d events written, want %d", got, target)
		}
		return nil
	})
}

func (l *load) write(ctx context.Context, random testenv.Generator, aggregate string) {
	for ctx.Err() == nil {
		conn, err := pgx.Connect(ctx, l.outbox.databaseURL)
		if err == nil {
			err = l.session(ctx, random, conn, aggregate)
			_ = conn.Close(context.WithoutCancel(ctx))
		}
		if err != nil {
			pause(ctx, 20*time.Millisecond)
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
func (l *load) session(ctx context.Context, random testenv.Generator, conn *pgx.Conn, aggregate string) error {
	var version int64
	if err := conn.QueryRow(ctx, fmt.Sprintf(lastVersionSQL, l.outbox.table), aggregate).Scan(&version); err != nil {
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
		sql := fmt.Sprintf(loadTransactionSQL, l.outbox.table, aggregate, version, random.IntN(400), events, end)
		results, err := conn.PgConn().Exec(context.WithoutCancel(ctx), sql).ReadAll()
		if err != nil {
			return err
		}
		if end == "COMMIT" {
			version += events
			l.recordAcknowledged(results)
			l.written.Add(events)
		}

		pause(ctx, random.Duration(100*time.Millisecond))
	}
	return nil
}

// recordAcknowledged keeps the event IDs that a committed transaction has returned.
func (l *load) recordAcknowledged(results []*pgconn.Result) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, result := range results {
		for _, row := range result.Rows {
			l.acknowledged = append(l.acknowledged, string(row[0]))
		}
	}
}

// pause paces a load or a fault; no assertion depends on how long it takes.
func pause(ctx context.Context, d time.Duration) {
	t := time.NewTimer(d)
	defer t.Stop()

	select {
	case <-t.C:
	case <-ctx.Done():
	}
}
