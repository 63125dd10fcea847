package bench

import (
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/testenv"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

const forwarder, barePlain, bareBatches = "outbox-cdc", "bare, plain", "bare, batches"

func TestAllProgramsDrainTheSameBacklog(t *testing.T) {
	b := newBacklog(t, 2000, 10)
	for _, program := range []string{forwarder, bareBatches, barePlain} {
		b.drain(program) // fails unless the stream gets every row
	}
}

// BenchmarkBacklog drains a backlog of BENCH_ROWS rows. Run it once: -benchtime 1x.
func BenchmarkBacklog(b *testing.B) {
	for _, perTransaction := range []int{10, 1} {
		for _, way := range []string{"TCP", "unix"} {
			b.Run(fmt.Sprintf("%s,rows-a-commit=%d", way, perTransaction), func(b *testing.B) {
				log := newBacklog(b, setting(b, "BENCH_ROWS", 200_000), perTransaction)
				if way == "unix" {
					log.databaseURL = log.socketURL
				}
				compare(b, log.drain, "events/s", "CPU us", "walsender us", "nats us", "peak MiB")
			})
		}
	}
}

// BenchmarkLatency measures the time from commit to stored at 1,000 commits a second.
func BenchmarkLatency(b *testing.B) {
	log := newBacklog(b, 0, 1)
	log.rows = 2000
	compare(b, log.follow, "p50 us", "p99 us")
}

// compare measures each program in BENCH_RUNS runs. It prints the medians, and the highest peak of memory.
// BENCH_OTHER has the full paths of other builds of the forwarder, which take part too.
//
// The speed of a machine drifts. So the first figure is also compared with the yardstick's of the same run.
func compare(b *testing.B, measure func(program string) []float64, columns ...string) {
	b.Helper()
	programs := append([]string{forwarder, bareBatches, barePlain}, strings.Fields(os.Getenv("BENCH_OTHER"))...)
	measure(forwarder) // fills the caches, and gives the bare loops their message
	figures := map[[2]string][]float64{}
	for range setting(b, "BENCH_RUNS", 5) {
		for _, p := range rand.Perm(len(programs)) {
			for c, figure := range measure(programs[p]) {
				cell := [2]string{programs[p], columns[c]}
				figures[cell] = append(figures[cell], figure)
			}
		}
	}
	fmt.Printf("\n%s\n%14s", b.Name(), "")
	for _, column := range columns {
		fmt.Printf("%14s", column)
	}
	fmt.Printf("   %s as ratio ± standard error\n", columns[0])
	for _, program := range programs {
		fmt.Printf("%-14s", filepath.Base(program))
		for _, column := range columns {
			sorted := slices.Sorted(slices.Values(figures[[2]string{program, column}]))
			if column == "peak MiB" {
				sorted = sorted[len(sorted)-1:]
			}
			fmt.Printf("%14.1f", sorted[len(sorted)/2])
		}
		mean, standardError := ratio(figures[[2]string{program, columns[0]}], figures[[2]string{bareBatches, columns[0]}])
		fmt.Printf("   %5.1f ± %.1f %%\n", 100*mean, 100*standardError)
	}
}

// ratio returns the geometric mean of a[i]/b[i].
func ratio(a, b []float64) (mean, standardError float64) {
	n, sum, squares := float64(len(a)), 0.0, 0.0
	for i := range a {
		x := math.Log(a[i] / b[i])
		sum, squares = sum+x, squares+x*x
	}
	mean = math.Exp(sum / n)
	return mean, mean * math.Sqrt((squares-sum*sum/n)/(n-1)/n)
}

func setting(tb testing.TB, name string, def int) int {
	tb.Helper()
	text := os.Getenv(name)
	if text == "" {
		return def
	}
	n, err := strconv.Atoi(text)
	if err != nil || n < 2 {
		tb.Fatalf("%s=%q is not a number above 1", name, text)
	}
	return n
}
