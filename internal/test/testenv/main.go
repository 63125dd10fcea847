package testenv

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strconv"
	"sync"
	"testing"

	"go.uber.org/goleak"
)

// shared is what the tests of a package use together. Main closes it.
var shared struct {
	sync.Mutex
	cluster  *Cluster
	nats     *NATSServer
	binary   string
	closings []func() error
}

// Main runs the tests of a package, closes what they shared, and fails if goroutines are left over. Use it as
//
//	func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }
func Main(m *testing.M) int {
	code := m.Run()
	var err error
	for _, closing := range slices.Backward(shared.closings) {
		err = errors.Join(err, closing())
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

// sharedDir returns a folder that is removed after the package's tests. shared is locked.
func sharedDir(tb testing.TB) string {
	tb.Helper()
	dir, err := os.MkdirTemp("", "outbox-cdc-test-")
	if err != nil {
		tb.Fatal(err)
	}
	shared.closings = append(shared.closings, func() error { return os.RemoveAll(dir) })
	return dir
}

// Binary builds outbox-cdc once for the package's tests and returns its path. Tests with the race detector get a binary
// with it.
func Binary(tb testing.TB) string {
	tb.Helper()
	shared.Lock()
	defer shared.Unlock()
	if shared.binary != "" {
		return shared.binary
	}
	path, race := filepath.Join(sharedDir(tb), "outbox-cdc"), false
	if info, ok := debug.ReadBuildInfo(); ok {
		race = slices.Contains(info.Settings, debug.BuildSetting{Key: "-race", Value: "true"})
	}
	out, err := Go("build", "-race="+strconv.FormatBool(race), "-ldflags=-w", "-o", path,
		"github.com/outbox-cdc/outbox-cdc").CombinedOutput()
	if err != nil {
		tb.Fatalf("build outbox-cdc: %v\n%s", err, out)
	}
	shared.binary = path
	return path
}

// SoakFactor multiplies the rounds of the tests that kill; make soak sets it.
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

// ReachableDir returns a folder that the user postgres can reach, unlike that of tb.TempDir.
func ReachableDir(tb testing.TB) string {
	tb.Helper()
	dir, err := os.MkdirTemp("", "dir")
	if err == nil {
		err = os.Chmod(dir, 0o755)
	}
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() {
		if err := os.RemoveAll(dir); err != nil {
			tb.Error(err)
		}
	})
	return dir
}

// Go returns a command of the go tool. Without the race detector it compiles as make build does, and shares its cache.
func Go(args ...string) *exec.Cmd {
	cmd := exec.Command("go", args...)
	if !slices.Contains(args, "-race=true") {
		cmd.Env = append(os.Environ(), "CGO_ENABLED=0")
	}
	return cmd
}
