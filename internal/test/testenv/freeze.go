package testenv

import (
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
)

// Freeze suspends every process of the server, as if its machine had stopped. The kernel still accepts
// connections, but nothing responds. The server is thawed when the test ends, at the latest.
func (c *Cluster) Freeze(tb testing.TB) (thaw func()) {
	tb.Helper()

	pidFile, err := os.ReadFile(filepath.Join(c.DataDir(), "postmaster.pid"))
	if err != nil {
		tb.Fatal(err)
	}

	// The postmaster goes first, so that it starts no further children.
	postmaster, _, _ := strings.Cut(string(pidFile), "\n")
	signalAll(tb, syscall.SIGSTOP, postmaster)

	output, err := exec.CommandContext(tb.Context(), "pgrep", "-P", postmaster).Output()
	children := strings.Fields(string(output))

	thaw = sync.OnceFunc(func() { signalAll(tb, syscall.SIGCONT, append(children, postmaster)...) })
	tb.Cleanup(thaw)

	if err != nil {
		tb.Fatalf("list the processes of PostgreSQL: %v", err)
	}

	signalAll(tb, syscall.SIGSTOP, children...)

	return thaw
}

func signalAll(tb testing.TB, signal syscall.Signal, pids ...string) {
	tb.Helper()

	for _, text := range pids {
		pid, err := strconv.Atoi(text)
		if err != nil {
			tb.Fatal(err)
		}

		_ = syscall.Kill(pid, signal) // A backend may have exited.
	}
}
