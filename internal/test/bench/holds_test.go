package bench

import (
	"testing"
	"time"
)

// BenchmarkHolds compares delivery alongside dead letters, and the release of held events, with an ordinary backlog.
func BenchmarkHolds(b *testing.B) {
	backlogs := newBacklogs(b)
	ordinary := workload{rows: scaled(b, 100_000), rowsPerCommit: 10, payloadBytes: 300}

	compare := func(d defect, measure func(*fixture, program) figures, targets ...target) {
		b.Run(string(d), func(b *testing.B) {
			defective := ordinary
			defective.defect = d

			subject := newFixture(b, backlogs, condition{workload: defective})
			reference := newFixture(b, backlogs, condition{workload: ordinary})

			results := takeTurns(b, runCount(b), []string{string(d), "backlog"}, func(name string) figures {
				if name == string(d) {
					return measure(subject, forwarder)
				}

				return reference.drain(forwarder)
			})

			report(b, results, targets...)
		})
	}

	compare(blockedAggregates, (*fixture).drain, target{drainRate, percentOf, atLeast, 90})
	compare(heldAggregate, (*fixture).release, target{drainRate, percentOf, atLeast, 25}, target{peakMemory, absolute, atMost, 150})
}

// release lets the whole backlog be held, and measures from the retry until the last event is stored. The peak
// memory covers both.
func (f *fixture) release(p program) figures {
	r := f.newRun(p)

	// The slot still has the event as it was inserted. Only the retry reads the corrected row.
	r.db.exec(f.tb, "UPDATE outbox SET topic = NULL WHERE topic IS NOT NULL")

	r.start()
	r.db.waitConfirmed(f.tb)

	retriedAt := time.Now()
	r.command("dead-letter", "retry", "--all", "--timeout", stepTimeout.String()).WaitExit(0, stepTimeout)
	state := r.waitStored(f.workload.messages())

	result := figures{
		drainRate:  float64(state.Msgs) / state.LastTime.Sub(retriedAt).Seconds(),
		peakMemory: peakMiB(f.tb, r.process.PID()),
	}

	r.finish()

	return result
}
