package bench

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// A natsCluster has one server per replica. Only the measured programs are subject to TLS and
// delay; routes and the benchmark's own connection use plain loopback.
type natsCluster struct {
	directURL string
	pids      []int
	caPath    string

	// clientURLs maps a server's name to its URL for the measured programs.
	clientURLs map[string]string
}

const firstServer = "n0"

func startNATS(tb testing.TB, c condition) *natsCluster {
	cluster := &natsCluster{clientURLs: map[string]string{}}

	var tlsConfig string
	if c.tls {
		certPath, keyPath := writeCertificate(tb, tb.TempDir())
		tlsConfig = fmt.Sprintf("allow_non_tls: true\ntls { cert_file: %q, key_file: %q }", certPath, keyPath)
		cluster.caPath = certPath
	}

	for i, routeConfig := range routeConfigs(tb, c.replicas) {
		name := fmt.Sprintf("n%d", i)
		config := []string{"server_name: " + name, routeConfig, tlsConfig}

		// These blocks replace testenv's, because the last definition of a key wins.
		switch {
		case c.onDisk:
			config = append(config, fmt.Sprintf("jetstream { store_dir: %q }", diskDir(tb)))
		case c.syncAlways:
			config = append(config, fmt.Sprintf("jetstream { store_dir: %q, sync_interval: always }", diskDir(tb)))
		}

		server := testenv.NATSVersion(tb, c.natsVersion, config...)
		cluster.directURL = server.URL()
		cluster.pids = append(cluster.pids, server.PID())

		cluster.clientURLs[name] = server.URL()
		if c.roundTrip > 0 {
			cluster.clientURLs[name] = testenv.DelayProxy(tb, server.URL(), c.roundTrip)
		}
	}

	// Streams cannot be placed until every server has joined and a leader is elected.
	js := testenv.JetStream(tb, cluster.directURL)
	testenv.Eventually(tb, 4*testenv.Timeout, func() error {
		probe := jetstream.StreamConfig{Name: "READY", Replicas: c.replicas}
		_, err := js.CreateStream(testenv.Context(tb, time.Second), probe)
		return err
	})
	return cluster
}

// routeConfigs returns each server's cluster block. The servers do not advertise their addresses,
// so that no client can bypass the delay proxy.
func routeConfigs(tb testing.TB, servers int) []string {
	if servers == 1 {
		return []string{""}
	}

	var addresses, routes []string
	for range servers {
		port, err := devstack.FreePort(tb.Context())
		must(tb, err)
		addresses = append(addresses, devstack.Address(port))
		routes = append(routes, "nats-route://"+devstack.Address(port))
	}

	var configs []string
	for _, address := range addresses {
		configs = append(configs, fmt.Sprintf("cluster { name: bench, no_advertise: true, listen: %q, routes: [%s] }",
			address, strings.Join(routes, ", ")))
	}
	return configs
}

// leaderURL returns the URL of the stream's leader. Any other server would add a hop to some runs.
func (c *natsCluster) leaderURL(stream *jetstream.StreamInfo) string {
	if stream.Cluster == nil {
		return c.clientURLs[firstServer]
	}
	return c.clientURLs[cmp.Or(stream.Cluster.Leader, firstServer)]
}

// diskDir returns a temporary directory on a disk. TMPDIR is often a tmpfs, where fsync is free.
func diskDir(tb testing.TB) string {
	const tmpfsMagic = 0x01021994

	parent := cmp.Or(os.Getenv("BENCH_DISK"), "/var/tmp")
	var filesystem syscall.Statfs_t
	must(tb, syscall.Statfs(parent, &filesystem))
	if filesystem.Type == tmpfsMagic {
		tb.Fatalf("%s is a tmpfs; set BENCH_DISK to a directory on a disk", parent)
	}

	dir, err := os.MkdirTemp(parent, "outbox-cdc-bench-")
	must(tb, err)
	tb.Cleanup(func() { must(tb, os.RemoveAll(dir)) })
	return dir
}

// writeCertificate writes a certificate and its key under PostgreSQL's default names. The files
// belong to the directory's owner, as PostgreSQL requires.
func writeCertificate(tb testing.TB, dir string) (certPath, keyPath string) {
	var owner syscall.Stat_t
	must(tb, syscall.Stat(dir, &owner))

	cert, key := testenv.Certificate(tb)
	certPath = filepath.Join(dir, "server.crt")
	keyPath = filepath.Join(dir, "server.key")
	for path, content := range map[string][]byte{certPath: cert, keyPath: key} {
		must(tb, os.WriteFile(path, content, 0o600))
		must(tb, os.Chown(path, int(owner.Uid), int(owner.Gid)))
	}
	return certPath, keyPath
}
