package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file measures what it costs to hold events back until a synchronous standby has them. The
// relative targets assume a baseline that does not wait for the standby, such as 2360d89.

const (
	commitRate  metric = "commits/s"
	catchUpTime metric = "catch-up, ms"
)

// BenchmarkSynchronousLatency measures the time until JetStream stores an event. It begins at the
// commit timestamp, and so includes the wait for the standby.
func BenchmarkSynchronousLatency(b *testing.B) {
	runConditions(b, (*fixture).follow, []condition{{
		name:        "R1,loopback",
		synchronous: true,
		targets:     againstBaseline(target{latencyP50, above, atMost, 2}),
	}})
}

// BenchmarkSynchronousBacklog measures the drain rate of a backlog that the standby already has.
func BenchmarkSynchronousBacklog(b *testing.B) {
	runConditions(b, (*fixture).drainBriefly, []condition{{
		name:        "R1,loopback",
		workload:    standardWorkload(b),
		synchronous: true,
		targets:     againstBaseline(target{drainRate, percentOf, atLeast, 90}),
	}})
}

// BenchmarkSynchronousProducers measures how fast producers can commit while the forwarder runs.
func BenchmarkSynchronousProducers(b *testing.B) {
	runConditions(b, (*fixture).saturate, []condition{{name: "R1,loopback", synchronous: true}})
}

// BenchmarkSynchronousIdle is like the quiet case of BenchmarkIdle, but without a baseline.
func BenchmarkSynchronousIdle(b *testing.B) {
	f := newFixture(b, newBacklogs(b), condition{synchronous: true})
	result := f.idle(forwarder, false)

	report(b, []series{{string(forwarder), []figures{result}}}, idleTargets...)
}

// againstBaseline returns the targets if there is a baseline for them to refer to.
func againstBaseline(targets ...target) []target {
	if os.Getenv(baselineEnv) == "" {
		return nil
	}

	return targets
}

// saturate measures the commit rate of producers that never pause. It also reports how long the
// program then needs to catch up, because one that falls behind leaves more CPU time to them.
func (f *fixture) saturate(p program) figures {
	const producers = 4
	commitsEach := scaled(f.tb, 2000)
	commits := producers * commitsEach

	// The first event absorbs the program's startup and is not measured.
	r := f.newRun(p)
	r.start()
	r.db.exec(f.tb, appendSQL)
	r.waitStored(1)

	conns := make([]*pgx.Conn, producers)
	for i := range conns {
		conns[i] = testenv.Connect(f.tb, r.db.url(f.condition))
	}

	ctx := testenv.Context(f.tb, stepTimeout)
	errs := make([]error, producers)
	startedAt := time.Now()

	var group sync.WaitGroup
	for i, conn := range conns {
		group.Go(func() {
			defer conn.Close(ctx)

			errs[i] = appendEvents(ctx, conn, commitsEach)
		})
	}
	group.Wait()

	endedAt := time.Now()
	must(f.tb, errors.Join(errs...))

	storedAt := r.waitStored(1 + commits).LastTime

	r.finish()
	r.db.exec(f.tb, "TRUNCATE outbox")
	r.db.exec(f.tb, skipBacklogSQL)

	return figures{
		commitRate:  float64(commits) / endedAt.Sub(startedAt).Seconds(),
		catchUpTime: 1000 * storedAt.Sub(endedAt).Seconds(),
	}
}

// appendEvents commits n events, each in its own transaction.
func appendEvents(ctx context.Context, conn *pgx.Conn, n int) error {
	for range n {
		if _, err := conn.Exec(ctx, appendSQL); err != nil {
			return fmt.Errorf("append an event: %w", err)
		}
	}

	return nil
}
