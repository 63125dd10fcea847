package bench

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// A program carries rows from the slot to the stream.
type program string

const (
	forwarder   program = "outbox-cdc"
	baseline    program = "baseline"
	barePlain   program = "bare, plain"
	bareBatches program = "bare, batches"
)

// baselineEnv names another build of outbox-cdc to compare with.
const baselineEnv = "BENCH_BASELINE"

// withBaseline appends the baseline to the programs, if one was asked for.
func withBaseline(programs ...program) []program {
	if os.Getenv(baselineEnv) == "" {
		return programs
	}
	return append(programs, baseline)
}

func (p program) writesReceipts() bool {
	return p == forwarder || p == baseline
}

// outboxBinary returns the build of outbox-cdc that sets up the program's database and stream.
func (p program) outboxBinary(tb testing.TB) string {
	if p == baseline {
		return baselineBinary(tb)
	}
	return testenv.Binary(tb)
}

// baselineBinary returns the binary that BENCH_BASELINE names. A revision is built once, into .bin.
func baselineBinary(tb testing.TB) string {
	name := os.Getenv(baselineEnv)
	if filepath.IsAbs(name) {
		return name
	}

	root := testenv.ModuleRoot(tb)
	commit := output(tb, exec.Command("git", "rev-parse", "--verify", name+"^{commit}"))
	binary := filepath.Join(root, ".bin", "outbox-cdc-"+commit)
	if _, err := os.Stat(binary); err == nil {
		return binary
	}

	source := tb.TempDir()
	archive := filepath.Join(source, "source.tar")
	output(tb, exec.Command("git", "-C", root, "archive", "--output", archive, commit))
	output(tb, exec.Command("tar", "-xf", archive, "-C", source))
	output(tb, testenv.Go("build", "-C", source, "-o", binary, "."))
	return binary
}

// output runs a command to completion and returns its standard output.
func output(tb testing.TB, cmd *exec.Cmd) string {
	tb.Helper()
	var stderr bytes.Buffer
	cmd.Stderr = &stderr

	stdout, err := cmd.Output()
	if err != nil {
		tb.Fatalf("%s: %v\n%s%s", cmd, err, stdout, &stderr)
	}
	return strings.TrimSpace(string(stdout))
}

// cpuMicros returns the CPU time of the processes and of their children that have exited.
func cpuMicros(tb testing.TB, pids ...int) float64 {
	const microsPerTick = 10_000

	var ticks float64
	for _, pid := range pids {
		stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
		if err != nil {
			continue // The process has exited, so its time now counts toward its parent.
		}

		// The command name, in parentheses, may contain spaces.
		fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
		for _, field := range fields[11:15] { // utime, stime, cutime, cstime
			ticks += parseNumber(tb, field)
		}
	}
	return ticks * microsPerTick
}

// peakMiB returns the peak resident set size of a running process.
func peakMiB(tb testing.TB, pid int) float64 {
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	must(tb, err)

	_, rest, _ := strings.Cut(string(status), "VmHWM:")
	return parseNumber(tb, strings.Fields(rest)[0]) / 1024
}

func parseNumber(tb testing.TB, text string) float64 {
	tb.Helper()
	value, err := strconv.ParseFloat(text, 64)
	must(tb, err)
	return value
}
