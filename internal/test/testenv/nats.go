package testenv

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
)

// NATSServer is a nats-server with JetStream. Its Program is the process that was started last.
type NATSServer struct {
	*Program
	tb      testing.TB
	port    int
	home    string
	command Command
}

// NATS starts a nats-server for this test alone. config is more configuration text.
func NATS(tb testing.TB, config ...string) *NATSServer {
	tb.Helper()
	n := newNATS(tb, tb.TempDir(), config)
	n.Start()
	return n
}

// SharedNATS returns the URL of the nats-server that all tests of the package share. Take the names of streams from
// UniqueName.
func SharedNATS(tb testing.TB) string {
	tb.Helper()
	shared.Lock()
	defer shared.Unlock()
	if shared.nats == nil {
		n := newNATS(tb, sharedDir(tb), nil)
		n.Program = startProgram(tb, n.command)
		shared.closings = append(shared.closings, n.proc.Kill)
		n.waitReady()
		shared.nats = n
	}
	return shared.nats.URL()
}

// natsBinary builds nats-server and returns a line with its path.
var natsBinary = sync.OnceValues(Go("tool", "-n", "nats-server").Output)

func newNATS(tb testing.TB, home string, config []string) *NATSServer {
	tb.Helper()
	binary, err := natsBinary()
	if err != nil {
		tb.Fatalf("build nats-server: %v", err)
	}
	port, err := devstack.FreePort(tb.Context())
	if err != nil {
		tb.Fatal(err)
	}
	n := &NATSServer{tb: tb, port: port, home: home}
	n.command = Command{Path: strings.TrimSpace(string(binary)), Args: []string{"-c", n.configure(config)}}
	if version := os.Getenv(NATSVersionEnv); version != "" {
		n.command.Path = NATSBinary(tb, version)
	}
	return n
}

// configure writes the configuration and returns the path of the file.
func (n *NATSServer) configure(config []string) string {
	n.tb.Helper()
	path := filepath.Join(n.home, "nats.conf")
	text := fmt.Sprintf("listen: %q\njetstream { store_dir: %q }\n%s\n", devstack.Address(n.port), n.home, strings.Join(config, "\n"))
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		n.tb.Fatal(err)
	}
	return path
}

// URL returns the URL for clients.
func (n *NATSServer) URL() string { return "nats://" + devstack.Address(n.port) }

// Start starts a server that has ended, on the same port and with the same streams.
func (n *NATSServer) Start() {
	n.tb.Helper()
	n.Program = RunCommand(n.tb, n.command)
	n.waitReady()
}

func (n *NATSServer) waitReady() {
	n.tb.Helper()
	n.WaitLine("Server is ready", Deadline)
}

// Stop ends the server with SIGTERM and waits for its end.
func (n *NATSServer) Stop() {
	n.tb.Helper()
	n.Signal(syscall.SIGTERM)
	n.Wait(Deadline)
}

// Reload replaces the configuration text of NATS, and returns when the server has read it.
func (n *NATSServer) Reload(config ...string) {
	n.tb.Helper()
	n.configure(config)
	n.Signal(syscall.SIGHUP)
	n.WaitLine("(Reloaded|Failed to reload) server configuration", Deadline)
}

// ConnectNATS opens a connection that is closed after the test. It reconnects for ever.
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

// DeleteStream deletes a stream so that the next one can be created at once. nats-server removes the folder of an
// account's last stream only later, and then creating one fails. So it never deletes the last one.
func DeleteStream(tb testing.TB, js jetstream.JetStream, name string) {
	tb.Helper()
	_, err := js.CreateOrUpdateStream(Context(tb, Deadline), jetstream.StreamConfig{Name: "KEEPER", Subjects: []string{"keeper"}})
	if err == nil {
		err = js.DeleteStream(Context(tb, Deadline), name)
	}
	if err != nil {
		tb.Fatal(err)
	}
}
