package proxy_test

import (
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/proxy"
)

const (
	replyTimeout   = 5 * time.Second
	silenceTimeout = 50 * time.Millisecond
)

func TestTunnelReportsTheServersAddress(t *testing.T) {
	p, server := startProxy(t)

	if got := connect(t, p, server).RemoteAddr().String(); got != server {
		t.Errorf("remote address is %s, want %s", got, server)
	}
}

func TestTunnelErrorsNameTheServer(t *testing.T) {
	p, server := startProxy(t)
	conn := connect(t, p, server)

	if err := conn.SetDeadline(time.Now()); err != nil {
		t.Fatal(err)
	}

	_, readErr := conn.Read(make([]byte, 1))
	_, writeErr := conn.Write([]byte("x"))

	for _, err := range []error{readErr, writeErr} {
		if !os.IsTimeout(err) || !strings.Contains(err.Error(), server) {
			t.Errorf("got %v, want a timeout that names %s", err, server)
		}
	}
}

func TestHeldDataArrivesOnlyAfterResume(t *testing.T) {
	p, server := startProxy(t)
	conn := connect(t, p, server)

	p.Hold(proxy.ToClient)
	if echoes(conn, silenceTimeout) {
		t.Error("a reply arrived after Hold")
	}

	p.Heal()
	connect(t, p, server)
	if receives(conn, silenceTimeout) {
		t.Error("Heal revived a held connection")
	}

	p.Resume()
	if !receives(conn, replyTimeout) {
		t.Error("the held reply was lost")
	}
	if !echoes(conn, replyTimeout) {
		t.Error("the connection is still stalled after Resume")
	}
}

func TestCutClosesConnectionsUntilHeal(t *testing.T) {
	p, server := startProxy(t)
	conn := connect(t, p, server)

	p.Cut()
	if echoes(conn, replyTimeout) {
		t.Error("a connection survived Cut")
	}

	// The proxy may close the connection before the dialer has named its destination.
	if conn, err := proxy.Dialer(p.Address())(t.Context(), "tcp", server); err == nil {
		defer conn.Close()

		if echoes(conn, replyTimeout) {
			t.Error("a new connection works after Cut")
		}
	}

	p.Heal()
	connect(t, p, server)
}

// startProxy returns a proxy and the address of an echo server.
func startProxy(t *testing.T) (*proxy.Proxy, string) {
	t.Helper()

	server, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { server.Close() })

	go serveEcho(server)

	p, err := proxy.ListenUnix(filepath.Join(t.TempDir(), "proxy"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(p.Close)

	return p, server.Addr().String()
}

func serveEcho(listener net.Listener) {
	for {
		conn, err := listener.Accept()
		if err != nil {
			return
		}

		go func() { _, _ = io.Copy(conn, conn) }()
	}
}

// connect opens a tunnel and fails the test unless it works.
func connect(t *testing.T, p *proxy.Proxy, server string) net.Conn {
	t.Helper()

	conn, err := proxy.Dialer(p.Address())(t.Context(), "tcp", server)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })

	if !echoes(conn, replyTimeout) {
		t.Fatal("a new connection does not work")
	}

	return conn
}

func echoes(conn net.Conn, timeout time.Duration) bool {
	_, err := conn.Write([]byte{1})

	return err == nil && receives(conn, timeout)
}

func receives(conn net.Conn, timeout time.Duration) bool {
	_ = conn.SetReadDeadline(time.Now().Add(timeout))
	_, err := conn.Read(make([]byte, 1))

	return err == nil
}
