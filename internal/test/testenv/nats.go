package testenv

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
)

// NATSServer is a nats-server with JetStream enabled. Program is its most recent process.
type NATSServer struct {
	*Program
	tb      testing.TB
	port    int
	home    string
	command Command
}

// NATS starts a dedicated nats-server. Each config string is appended to its configuration file.
func NATS(tb testing.TB, config ...string) *NATSServer {
	tb.Helper()

	n := newNATS(tb, tb.TempDir(), config)
	n.Start()
	return n
}

// SharedNATS returns the URL of the nats-server shared by the package's tests. Use UniqueName for
// stream names.
func SharedNATS(tb testing.TB) string {
	tb.Helper()

	shared.Lock()
	defer shared.Unlock()

	if shared.nats == nil {
		n := newNATS(tb, sharedDir(tb), nil)
		n.Program = startProgram(tb, n.command)
		afterAll(n.proc.Kill)
		n.waitReady()
		shared.nats = n
	}

	return shared.nats.URL()
}

func newNATS(tb testing.TB, home string, config []string) *NATSServer {
	tb.Helper()

	binary := cached(tb, "nats-server", func(path string) error {
		return run(Go("build", "-ldflags=-w", "-o", path, "github.com/nats-io/nats-server/v2"))
	})

	port, err := devstack.FreePort(tb.Context())
	if err != nil {
		tb.Fatal(err)
	}

	n := &NATSServer{tb: tb, port: port, home: home}
	n.command = Command{Path: binary, Args: []string{"-c", n.configure(config)}}
	if version := os.Getenv(NATSVersionEnv); version != "" {
		n.command.Path = NATSBinary(tb, version)
	}

	return n
}

// configure writes the configuration and returns the path of the file.
func (n *NATSServer) configure(config []string) string {
	n.tb.Helper()

	path := filepath.Join(n.home, "nats.conf")
	text := fmt.Sprintf("listen: %q\njetstream { store_dir: %q }\n", devstack.Address(n.port), n.home)
	text += strings.Join(config, "\n") + "\n"

	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		n.tb.Fatal(err)
	}

	return path
}

// URL returns the URL for clients.
func (n *NATSServer) URL() string { return "nats://" + devstack.Address(n.port) }

// Start starts or restarts the server, keeping its port and its streams.
func (n *NATSServer) Start() {
	n.tb.Helper()

	n.Program = RunCommand(n.tb, n.command)
	n.waitReady()
}

func (n *NATSServer) waitReady() {
	n.tb.Helper()

	n.WaitLine("Server is ready", Timeout)
}

// Stop sends SIGTERM and waits for the server to exit.
func (n *NATSServer) Stop() {
	n.tb.Helper()

	n.Signal(syscall.SIGTERM)
	n.Wait(Timeout)
}

// Reload replaces the configuration passed to NATS and waits until the server has read it.
func (n *NATSServer) Reload(config ...string) {
	n.tb.Helper()

	n.configure(config)
	n.Signal(syscall.SIGHUP)
	n.WaitLine("(Reloaded|Failed to reload) server configuration", Timeout)
}

// ConnectNATS opens a connection that reconnects indefinitely and is closed after the test.
func ConnectNATS(tb testing.TB, natsURL string) *nats.Conn {
	tb.Helper()

	nc, err := nats.Connect(natsURL, nats.MaxReconnects(-1))
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(nc.Close)
	return nc
}

// JetStream opens a connection as ConnectNATS does.
func JetStream(tb testing.TB, natsURL string) jetstream.JetStream {
	tb.Helper()

	js, err := jetstream.New(ConnectNATS(tb, natsURL))
	if err != nil {
		tb.Fatal(err)
	}

	return js
}

// DeleteStream deletes a stream so that another can be created immediately. nats-server removes an
// account's directory asynchronously after its last stream is deleted, which makes a concurrent
// creation fail. A placeholder stream prevents that.
func DeleteStream(tb testing.TB, js jetstream.JetStream, name string) {
	tb.Helper()

	placeholder := jetstream.StreamConfig{Name: "KEEPER", Subjects: []string{"keeper"}}
	if _, err := js.CreateOrUpdateStream(Context(tb, Timeout), placeholder); err != nil {
		tb.Fatal(err)
	}

	if err := js.DeleteStream(Context(tb, Timeout), name); err != nil {
		tb.Fatal(err)
	}
}
