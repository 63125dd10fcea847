package testenv

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
)

// cacheEnv names a directory in which the packages of one test run share what is expensive to make. Without it,
// each package makes its own.
const cacheEnv = "OUTBOX_CDC_TEST_CACHE"

// ownCache is that of a package that runs without cacheEnv.
var ownCache struct {
	sync.Once
	dir string
}

// cached returns the path of a file or directory, after calling create unless another test has. The lock is held
// only for this name, so that a build does not use up the timeouts of tests that need something else.
func cached(tb testing.TB, name string, create func(path string) error) string {
	tb.Helper()

	dir := os.Getenv(cacheEnv)
	if dir == "" {
		ownCache.Do(func() { ownCache.dir = sharedDir(tb) })
		dir = ownCache.dir
	}

	path := filepath.Join(dir, name)

	lock, err := os.Create(path + ".lock")
	if err != nil {
		tb.Fatal(err)
	}
	defer lock.Close() //nolint:errcheck // Nothing is written.

	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX); err != nil {
		tb.Fatal(err)
	}

	if _, err := os.Stat(path); err == nil {
		return path
	}

	if err := create(path); err != nil {
		tb.Fatalf("create %s: %v", name, errors.Join(err, os.RemoveAll(path)))
	}

	return path
}

// run returns the output of a command that fails as a part of its error.
func run(cmd *exec.Cmd) error {
	if output, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w\n%s", err, output)
	}

	return nil
}
