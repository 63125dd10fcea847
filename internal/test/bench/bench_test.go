package bench

import (
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// stepTimeout bounds a step that handles millions of rows.
const stepTimeout = 30 * time.Minute

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

func TestAllProgramsDrainTheSameBacklog(t *testing.T) {
	testenv.Slow(t)

	c := condition{workload: workload{rows: 2000, rowsPerCommit: 10, payloadBytes: 300}}
	f := newFixture(t, newBacklogs(t), c)

	for _, p := range []program{forwarder, bareBatches, barePlain} {
		f.drain(p) // Fails unless the stream receives every row.
	}
}

func TestBacklogWithDeadLettersCanBeDrainedTwice(t *testing.T) {
	testenv.Slow(t)

	c := condition{workload: workload{rows: 2000, rowsPerCommit: 10, payloadBytes: 300, defect: poisonEvent}}
	f := newFixture(t, newBacklogs(t), c)

	f.drain(forwarder)
	f.drain(forwarder)
}

// BenchmarkBacklog compares the forwarder with both bare loops when the network costs nothing.
func BenchmarkBacklog(b *testing.B) {
	batched := standardWorkload(b)
	single := batched
	single.rowsPerCommit = 1
	bare := []program{bareBatches, barePlain}

	runConditions(b, (*fixture).drain, []condition{
		{name: "TCP,rows-per-commit=10", workload: batched, references: bare},
		{name: "unix,rows-per-commit=10", workload: batched, unixSocket: true, references: bare},
		{name: "TCP,rows-per-commit=1", workload: single, references: bare},
		{name: "unix,rows-per-commit=1", workload: single, unixSocket: true, references: bare},
	})
}

func standardWorkload(tb testing.TB) workload {
	return workload{rows: scaled(tb, 200_000), rowsPerCommit: 10, payloadBytes: 300}
}

// scaled applies BENCH_SCALE to a row count. The result is a positive multiple of 100, so that it
// divides into whole transactions and percentages.
func scaled(tb testing.TB, rows int) int {
	hundreds := int(float64(rows) * setting(tb, "BENCH_SCALE", 1) / 100)
	return 100 * max(1, hundreds)
}

func runCount(tb testing.TB) int {
	return max(1, int(setting(tb, "BENCH_RUNS", 5)))
}

func setting(tb testing.TB, name string, fallback float64) float64 {
	tb.Helper()
	text := os.Getenv(name)
	if text == "" {
		return fallback
	}

	value, err := strconv.ParseFloat(text, 64)
	if err != nil || value <= 0 {
		tb.Fatalf("%s=%q is not a positive number", name, text)
	}
	return value
}

func must(tb testing.TB, err error) {
	tb.Helper()
	if err != nil {
		tb.Fatal(err)
	}
}
