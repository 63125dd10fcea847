package dial_test

import (
	"bufio"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/dial"
)

func TestProxyHoldsCutsAndHeals(t *testing.T) {
	server, err := net.Listen("tcp4", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	// Echoes each connection; stops with the server.
	go func() {
		for conn, err := server.Accept(); err == nil; conn, err = server.Accept() {
			go func() { _, _ = io.Copy(conn, conn) }()
		}
	}()
	socket := filepath.Join(t.TempDir(), "proxy")
	proxy, err := dial.Listen(socket, "")
	if err != nil {
		t.Fatal(err)
	}
	defer proxy.Close()
	t.Setenv(dial.ViaNATS, socket)

	connect := func() (net.Conn, *bufio.Reader) {
		conn, err := dial.Context(t.Context(), &net.Dialer{}, dial.ViaNATS, "tcp", server.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = conn.Close() })
		return conn, bufio.NewReader(conn)
	}
	sent := 0
	echoes := func(conn net.Conn, answers *bufio.Reader, within time.Duration) bool {
		sent++
		want := fmt.Sprintln(sent)
		_, _ = io.WriteString(conn, want)
		_ = conn.SetReadDeadline(time.Now().Add(within))
		for {
			line, err := answers.ReadString('\n')
			if line == want || err != nil {
				return err == nil
			}
		}
	}

	conn, answers := connect()
	if !echoes(conn, answers, 5*time.Second) {
		t.Fatal("nothing passes")
	}
	if conn.RemoteAddr().String() != server.Addr().String() {
		t.Errorf("remote address is %s, want that of the server", conn.RemoteAddr())
	}
	proxy.Hold(dial.ToClient)
	if echoes(conn, answers, 50*time.Millisecond) {
		t.Error("an answer passes while held")
	}
	proxy.Heal()
	if echoes(conn, answers, 50*time.Millisecond) {
		t.Error("Heal revives a held connection")
	}
	if conn, answers := connect(); !echoes(conn, answers, 5*time.Second) {
		t.Error("a new connection does not pass after Hold and Heal")
	}
	proxy.Resume()
	if !echoes(conn, answers, 5*time.Second) {
		t.Error("what was held is lost")
	}
	proxy.Cut()
	if echoes(conn, answers, 5*time.Second) {
		t.Error("a connection outlives Cut")
	}
	// The proxy may close the connection even before the dialer has named its destination.
	if conn, err := dial.Context(t.Context(), &net.Dialer{}, dial.ViaNATS, "tcp", server.Addr().String()); err == nil {
		defer conn.Close()
		if echoes(conn, bufio.NewReader(conn), 5*time.Second) {
			t.Error("a new connection passes while cut")
		}
	}
	proxy.Heal()
	if conn, answers := connect(); !echoes(conn, answers, 5*time.Second) {
		t.Error("a new connection does not pass after Heal")
	}
}
