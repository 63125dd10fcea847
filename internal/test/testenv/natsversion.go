package testenv

import (
	"os"
	"path/filepath"
	"sync"
	"testing"
)

// OldestNATS is a release of the oldest nats-server series that is fully supported.
const OldestNATS = "v2.12.15"

// NATSVersionEnv names the release of nats-server that all tests use instead of the one in go.mod.
const NATSVersionEnv = "OUTBOX_CDC_TEST_NATS"

// installing keeps parallel tests from building the same release.
var installing sync.Mutex

// NATSVersion is like NATS, but runs the given release of nats-server, such as OldestNATS. An empty
// version selects the release in go.mod.
func NATSVersion(tb testing.TB, version string, config ...string) *NATSServer {
	tb.Helper()
	server := newNATS(tb, tb.TempDir(), config)
	if version != "" {
		server.command.Path = NATSBinary(tb, version)
	}

	server.Start()
	return server
}

// NATSBinary returns the path of a release of nats-server. On first use it downloads and builds the
// release, which can take minutes, and caches the binary in .bin.
func NATSBinary(tb testing.TB, version string) string {
	tb.Helper()
	installing.Lock()
	defer installing.Unlock()

	cache := filepath.Join(ModuleRoot(tb), ".bin")
	binary := filepath.Join(cache, "nats-server-"+version)
	if _, err := os.Stat(binary); err == nil {
		return binary
	}

	// Build elsewhere and rename, so that concurrent tests never see a partial file.
	if err := os.MkdirAll(cache, 0o755); err != nil {
		tb.Fatal(err)
	}
	staging, err := os.MkdirTemp(cache, "install-")
	if err != nil {
		tb.Fatal(err)
	}
	defer os.RemoveAll(staging) //nolint:errcheck // A leftover directory is harmless.

	install := Go("install", "github.com/nats-io/nats-server/v2@"+version)
	install.Env = append(install.Env, "GOBIN="+staging)
	if out, err := install.CombinedOutput(); err != nil {
		tb.Fatalf("install nats-server %s: %v\n%s", version, err, out)
	}

	if err := os.Rename(filepath.Join(staging, "nats-server"), binary); err != nil {
		tb.Fatal(err)
	}
	return binary
}
