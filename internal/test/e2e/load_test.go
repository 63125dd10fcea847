package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// load writes transactions of random size from several sessions, rolls some back, and reconnects
// after failures. A commit may succeed unacknowledged, so only the table shows what was committed.
type load struct {
	tb      testing.TB
	outbox  *outbox
	stop    context.CancelFunc
	group   sync.WaitGroup
	written atomic.Int64 // The number of events in acknowledged commits.
	burst   int          // The maximum number of events per transaction.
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
		l.group.Go(func() { l.write(ctx, fmt.Sprintf("w%d", w)) })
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

func (l *load) write(ctx context.Context, aggregate string) {
	for ctx.Err() == nil {
		conn, err := pgx.Connect(ctx, l.outbox.databaseURL)
		if err == nil {
			err = l.session(ctx, conn, aggregate)
			_ = conn.Close(context.WithoutCancel(ctx))
		}
		if err != nil {
			pause(ctx, 20*time.Millisecond)
		}
	}
}

const lastVersionSQL = "SELECT coalesce(max(aggregate_version), 0) FROM %s WHERE aggregate_id = $1"

const loadTransactionSQL = `
	BEGIN;
	INSERT INTO %s (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
	SELECT 'order', '%s', %d + i, 'changed', jsonb_build_object('n', i, 'text', repeat('x', %d))
	FROM generate_series(1, %d) i;
	%s`

// session writes transactions on one connection until it fails or ctx is canceled.
func (l *load) session(ctx context.Context, conn *pgx.Conn, aggregate string) error {
	var version int64
	if err := conn.QueryRow(ctx, fmt.Sprintf(lastVersionSQL, l.outbox.table), aggregate).Scan(&version); err != nil {
		return err
	}

	for ctx.Err() == nil {
		events := int64(1 + rand.IntN(5))
		if rand.IntN(10) == 0 {
			events = int64(1 + rand.IntN(l.burst))
		}

		end := "COMMIT"
		if rand.IntN(8) == 0 {
			end = "ROLLBACK"
		}

		// A canceled statement could still commit after the test has read the table.
		sql := fmt.Sprintf(loadTransactionSQL, l.outbox.table, aggregate, version, rand.IntN(400), events, end)
		if _, err := conn.Exec(context.WithoutCancel(ctx), sql); err != nil {
			return err
		}
		if end == "COMMIT" {
			version += events
			l.written.Add(events)
		}

		pause(ctx, rand.N(100*time.Millisecond))
	}
	return nil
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
