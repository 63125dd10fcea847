package bench

import (
	"context"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	recoverWAL   metric = "WAL bytes/event, recover"
	totalWAL     metric = "WAL bytes/event, total"
	producerWait metric = "longest insert, ms"
	recoveryTime metric = "seconds to the last event"
)

// BenchmarkRecovery measures what it costs to publish a large gap while a producer is writing. The
// figures for WAL include the producer's.
func BenchmarkRecovery(b *testing.B) {
	limits := []target{
		{producerWait, absolute, atMost, 100},
		{peakMemory, absolute, atMost, 128},
	}

	b.Run("command", func(b *testing.B) {
		r := newRecovery(b, dropSlotSQL)
		r.command("recover").WaitExit(0, stepTimeout)
		written := r.walBytes()

		result := r.deliver()
		result[recoverWAL] = written / r.missing

		enforce(b, []series{{string(forwarder), []figures{result}}},
			append([]target{{recoverWAL, absolute, atMost, 150}}, limits...)...)
	})

	b.Run("leader,slot-dropped", func(b *testing.B) {
		result := newRecovery(b, dropSlotSQL).deliver()
		enforce(b, []series{{string(forwarder), []figures{result}}}, limits...)
	})

	b.Run("leader,slot-advanced", func(b *testing.B) {
		result := newRecovery(b, advanceSlotSQL).deliver()
		enforce(b, []series{{string(forwarder), []figures{result}}}, limits...)
	})
}

// A recovery begins with a stopped forwarder, a gap, and a running producer.
type recovery struct {
	*run
	missing   float64
	producer  *producer
	startedAt time.Time
	startLSN  string
}

const (
	insertLSNSQL = `SELECT pg_current_wal_insert_lsn()::text`
	walSinceSQL  = `SELECT pg_current_wal_insert_lsn() - $1::text::pg_lsn`
	rowCountSQL  = `SELECT count(*) FROM outbox`
)

// newRecovery writes a backlog, and runs a statement after which the slot no longer has it.
func newRecovery(b *testing.B, loseBacklogSQL string) *recovery {
	missing := workload{rows: scaled(b, 300_000), rowsPerCommit: 100, payloadBytes: 500}

	r := startAndDeliver(b, forwarder, newRows)
	r.stop()
	r.db.fill(b, missing)
	r.db.exec(b, loseBacklogSQL)

	return &recovery{
		run:       r,
		missing:   float64(missing.rows),
		startLSN:  queryValue[string](b, r.db, insertLSNSQL),
		startedAt: time.Now(),
		producer:  startProducer(b, r.db),
	}
}

func (r *recovery) walBytes() float64 {
	return queryValue[float64](r.tb, r.db, walSinceSQL, r.startLSN)
}

// deliver starts a leader, and waits until the stream has every row exactly once.
func (r *recovery) deliver() figures {
	r.start()
	r.waitStored(newRows.rows + int(r.missing)/10)

	// The message itself holds up every commit while it is written, with or without a forwarder.
	longestInsert := r.producer.stop()
	messageBytes := r.emitLargeMessage()
	r.producer = startProducer(r.tb, r.db)

	r.waitStored(queryValue[int](r.tb, r.db, rowCountSQL))
	elapsed := time.Since(r.startedAt)
	longestInsert = max(longestInsert, r.producer.stop())

	// At least this event follows the message.
	r.db.exec(r.tb, appendSQL)
	r.command("wait", "--timeout", stepTimeout.String()).WaitExit(0, stepTimeout)
	written := r.walBytes() - messageBytes

	rows := queryValue[int](r.tb, r.db, rowCountSQL)
	if stored := int(r.waitStored(rows).Msgs); stored != rows {
		r.tb.Errorf("the stream holds %d messages, want %d", stored, rows)
	}
	r.command("verify").WaitExit(0, stepTimeout)

	return figures{
		totalWAL:     written / r.missing,
		producerWait: 1000 * longestInsert.Seconds(),
		recoveryTime: elapsed.Seconds(),
		peakMemory:   peakMiB(r.tb, r.process.PID()),
	}
}

const emitMessageSQL = `SELECT pg_logical_emit_message(true, 'other', repeat('x', $1))`

// emitLargeMessage writes a logical message as a role without privileges, and returns its size.
func (r *recovery) emitLargeMessage() float64 {
	size := scaled(r.tb, 300_000_000)

	r.db.exec(r.tb, "CREATE ROLE unprivileged")
	r.db.exec(r.tb, "SET ROLE unprivileged")
	r.db.exec(r.tb, emitMessageSQL, size)
	r.db.exec(r.tb, "RESET ROLE")

	return float64(size)
}

// A producer appends 50 events per second, on a connection of its own.
type producer struct {
	cancel  context.CancelFunc
	done    chan struct{}
	longest time.Duration
}

func startProducer(tb testing.TB, db *database) *producer {
	conn := testenv.Connect(tb, db.url(condition{}))
	insertCtx := context.WithoutCancel(tb.Context())

	ctx, cancel := context.WithCancel(tb.Context())
	p := &producer{cancel: cancel, done: make(chan struct{})}
	tb.Cleanup(func() { p.stop() })

	go func() {
		defer close(p.done)

		for ticks := time.Tick(20 * time.Millisecond); ctx.Err() == nil; <-ticks {
			startedAt := time.Now()
			if _, err := conn.Exec(insertCtx, appendSQL); err != nil {
				tb.Errorf("append an event: %v", err)
				return
			}

			p.longest = max(p.longest, time.Since(startedAt))
		}
	}()

	return p
}

// stop waits for the current insert, and returns the duration of the longest.
func (p *producer) stop() time.Duration {
	p.cancel()
	<-p.done

	return p.longest
}
