package bench

import (
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// runConditions measures the forwarder and its references under each condition.
func runConditions(b *testing.B, measure func(*fixture, program) figures, conditions []condition) {
	backlogs := newBacklogs(b)

	for _, c := range conditions {
		b.Run(c.name, func(b *testing.B) {
			f := newFixture(b, backlogs, c)
			measure(f, forwarder) // Warms the caches and provides the bare loops' sample.

			programs := append([]program{forwarder}, c.references...)
			results := takeTurns(b, runCount(b), withBaseline(programs...), func(p program) figures { return measure(f, p) })
			report(b, results, c.targets...)
		})
	}
}

// takeTurns measures each subject once per round, in random order. A machine's speed drifts, so
// only figures from the same round are comparable.
func takeTurns[S ~string](tb testing.TB, rounds int, subjects []S, measure func(S) figures) []series {
	tb.Helper()

	random := testenv.Random(tb)

	results := make([]series, len(subjects))
	for i, subject := range subjects {
		results[i].name = string(subject)
	}

	for range rounds {
		for _, i := range random.Perm(len(subjects)) {
			results[i].runs = append(results[i].runs, measure(subjects[i]))
		}
	}
	return results
}

// noLimit lets a run deliver the whole backlog.
const noLimit time.Duration = 0

// drain measures how fast a program delivers the whole backlog, and what each event costs.
func (f *fixture) drain(p program) figures {
	r := f.newRun(p)
	startLSN := r.db.checkpoint(f.tb)
	postgresBefore := r.db.cpuMicros(f.tb)
	natsBefore := cpuMicros(f.tb, f.nats.pids...)

	r.start()
	stored, elapsed := r.waitDrained(noLimit)
	events := float64(stored)

	// The work is complete only once the last receipt is written.
	if p.writesReceipts() {
		r.db.waitConfirmed(f.tb)
	}

	result := figures{
		drainRate:   events / elapsed.Seconds(),
		programCPU:  cpuMicros(f.tb, r.process.PID()) / events,
		postgresCPU: (r.db.cpuMicros(f.tb) - postgresBefore) / events,
		natsCPU:     (cpuMicros(f.tb, f.nats.pids...) - natsBefore) / events,
		peakMemory:  peakMiB(f.tb, r.process.PID()),
	}
	if p.writesReceipts() {
		result[walPerEvent] = r.db.walSince(f.tb, startLSN).clients / events
	}

	r.finish()
	return result
}

// drainBriefly measures the drain rate for a limited time, so that one backlog suits both fast and
// slow conditions.
//
// It reports no CPU times. They would charge the few events that are stored with the program's
// startup, and with all the events that PostgreSQL has decoded ahead.
func (f *fixture) drainBriefly(p program) figures {
	r := f.newRun(p)
	r.db.checkpoint(f.tb)

	r.start()
	stored, elapsed := r.waitDrained(1500 * time.Millisecond)

	result := figures{
		drainRate:  float64(stored) / elapsed.Seconds(),
		peakMemory: peakMiB(f.tb, r.process.PID()),
	}

	r.finish()
	return result
}

// waitDrained waits for the end of the backlog or of the time limit. It returns the number of
// events stored and the time they took, which begins with the first event and so excludes startup.
func (r *run) waitDrained(limit time.Duration) (events int, elapsed time.Duration) {
	r.waitStored(r.foreignMessages + 1)
	first, err := r.stream.GetMsg(r.tb.Context(), uint64(r.foreignMessages+1))
	must(r.tb, err)

	r.waitStream(func(state jetstream.StreamState) bool {
		events = int(state.Msgs) - r.foreignMessages
		if events >= r.workload.messages() {
			elapsed = state.LastTime.Sub(first.Time)
			return true
		}

		// The time of the last message would hide a stall at the end.
		elapsed = r.stream.CachedInfo().TimeStamp.Sub(first.Time)
		return limit != noLimit && elapsed >= limit
	})
	return events, elapsed
}

const (
	appendSQL      = `SELECT outbox_append('order', '1', 'placed', to_jsonb(repeat('x', 300)))`
	commitTimesSQL = `SELECT array_agg(pg_xact_commit_timestamp(xmin) ORDER BY id) FROM outbox`
	skipBacklogSQL = `SELECT pg_replication_slot_advance('backlog', pg_current_wal_lsn())`
)

// follow measures latency at 500 commits per second. The intervals are random, so that commits
// cannot fall into step with the forwarder's batches.
func (f *fixture) follow(p program) figures {
	const meanInterval = 2 * time.Millisecond
	events := scaled(f.tb, 700)

	// The first event absorbs the program's startup and is not measured.
	r := f.newRun(p)
	r.start()
	r.db.exec(f.tb, appendSQL)
	r.waitStored(1)

	random := testenv.Random(f.tb)

	next := time.Now()
	for range events {
		next = next.Add(time.Duration(random.ExpFloat64() * float64(meanInterval)))
		<-time.After(time.Until(next))
		r.db.exec(f.tb, appendSQL)
	}
	r.waitStored(1 + events)

	commitTimes := queryValue[[]time.Time](f.tb, r.db, commitTimesSQL)
	messages := testenv.DumpHeaders(f.tb, f.nats.directURL, r.streamName)
	var millis []float64
	for i := 1; i <= events; i++ {
		millis = append(millis, 1000*messages[i].StoredAt.Sub(commitTimes[i]).Seconds())
	}

	r.finish()
	r.db.exec(f.tb, "TRUNCATE outbox")
	r.db.exec(f.tb, skipBacklogSQL)

	return figures{latencyP50: quantile(millis, 0.5), latencyP99: quantile(millis, 0.99)}
}
