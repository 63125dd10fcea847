package testenv

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

// StoreSnapshot is a copy of the JetStream stores of some servers, all taken at the same moment.
// It stands for what had reached their disks before a power failure.
type StoreSnapshot struct {
	tb     testing.TB
	copies map[*NATSServer]string
}

// SnapshotStores freezes the servers, copies their stores, and lets them continue.
func SnapshotStores(tb testing.TB, servers ...*NATSServer) *StoreSnapshot {
	tb.Helper()
	snapshot := &StoreSnapshot{tb: tb, copies: map[*NATSServer]string{}}

	for _, server := range servers {
		server.freeze()
	}

	for _, server := range servers {
		snapshot.copies[server] = tb.TempDir()
		if err := os.CopyFS(snapshot.copies[server], os.DirFS(server.storeDir())); err != nil {
			tb.Fatal(err)
		}
	}

	for _, server := range servers {
		server.Signal(syscall.SIGCONT)
	}
	return snapshot
}

// PowerFailure kills the servers and restarts them from the snapshot, which it consumes.
func (s *StoreSnapshot) PowerFailure() {
	s.tb.Helper()

	for server := range s.copies {
		server.Kill()
	}

	for server, saved := range s.copies {
		if err := os.RemoveAll(server.storeDir()); err != nil {
			s.tb.Fatal(err)
		}
		if err := os.Rename(saved, server.storeDir()); err != nil {
			s.tb.Fatal(err)
		}
		server.Start()
	}
}

// freeze returns once every thread of the server has stopped. The signal alone is asynchronous.
func (n *NATSServer) freeze() {
	n.tb.Helper()

	n.Signal(syscall.SIGSTOP)
	if _, err := syscall.Wait4(n.PID(), nil, syscall.WUNTRACED, nil); err != nil {
		n.tb.Fatal(err)
	}
}

func (n *NATSServer) storeDir() string { return filepath.Join(n.home, "jetstream") }
