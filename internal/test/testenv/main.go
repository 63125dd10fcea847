package testenv

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime/debug"
	"slices"
	"strconv"
	"sync"
	"testing"

	"go.uber.org/goleak"
)

// shared holds the resources that a package's tests have in common. Main releases them.
var shared struct {
	sync.Mutex
	cluster *Cluster
	nats    *NATSServer

	cleanupsMu sync.Mutex
	cleanups   []func() error
}

// Main runs the tests of a package, releases the shared resources, and fails if goroutines leaked:
//
//	func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }
func Main(m *testing.M) int {
	code := m.Run()

	var err error
	for _, cleanup := range slices.Backward(shared.cleanups) {
		err = errors.Join(err, cleanup())
	}
	if code == 0 {
		err = errors.Join(err, goleak.Find())
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "testenv:", err)
		return max(code, 1)
	}

	return code
}

// Slow skips a test under go test -short, which moves it from make test to make test-slow or a similar target.
// It is the only skip that .ci/summary.awk allows, and is recognized there by its message.
func Slow(t *testing.T) {
	t.Helper()

	if testing.Short() {
		t.Skip("slow test")
	}
}

// afterAll registers a function for Main to call after the package's tests.
func afterAll(cleanup func() error) {
	shared.cleanupsMu.Lock()
	defer shared.cleanupsMu.Unlock()

	shared.cleanups = append(shared.cleanups, cleanup)
}

// sharedDir returns a directory that is removed after the package's tests.
func sharedDir(tb testing.TB) string {
	tb.Helper()

	dir, err := os.MkdirTemp("", "outbox-cdc-test-")
	if err != nil {
		tb.Fatal(err)
	}

	afterAll(func() error { return os.RemoveAll(dir) })
	return dir
}

// Binary returns the path of outbox-cdc, built with the race detector if the tests use it. The
// first call builds it, which can take minutes, so call Binary before starting a timeout.
func Binary(tb testing.TB) string {
	tb.Helper()

	return cached(tb, "outbox-cdc", func(path string) error {
		race := "-race=" + strconv.FormatBool(raceEnabled())

		return run(Go("build", race, "-ldflags=-w", "-o", path, "github.com/outbox-cdc/outbox-cdc"))
	})
}

func raceEnabled() bool {
	info, ok := debug.ReadBuildInfo()
	return ok && slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
}

// SoakFactor returns the multiplier for the rounds of fault-injection tests. It defaults to 1, and
// make soak raises it.
func SoakFactor(tb testing.TB) int {
	tb.Helper()

	text := os.Getenv("OUTBOX_CDC_SOAK")
	if text == "" {
		return 1
	}

	n, err := strconv.Atoi(text)
	if err != nil {
		tb.Fatal(err)
	}

	return n
}

// ReachableDir is like tb.TempDir, but the directory is accessible to the postgres user.
func ReachableDir(tb testing.TB) string {
	tb.Helper()

	dir, err := os.MkdirTemp("", "dir")
	if err != nil {
		tb.Fatal(err)
	}
	if err := os.Chmod(dir, 0o755); err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() {
		if err := os.RemoveAll(dir); err != nil {
			tb.Error(err)
		}
	})

	return dir
}

// Go returns a command that runs the go tool. Unless the race detector needs cgo, it is disabled in
// order to share the build cache with make build.
func Go(args ...string) *exec.Cmd {
	cmd := exec.Command("go", args...)
	if !slices.Contains(args, "-race=true") {
		cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	}

	return cmd
}
