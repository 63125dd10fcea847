package web

import (
	"net"
	"net/http"
	"slices"
	"sync"
)

// connectionLimit makes room for a new connection by closing the one that has been quiet for longest.
//
// A listener that stops accepting at its limit, like netutil.LimitListener, would let a few idle
// clients keep the liveness probe in the backlog until the supervisor kills a healthy forwarder.
type connectionLimit struct {
	limit int

	mu sync.Mutex

	// open is ordered by the last change of state, oldest first. Bytes of an unfinished request are
	// no such change, so a client cannot keep its place by sending them slowly.
	open []net.Conn
}

// track is an [http.Server.ConnState] hook.
func (l *connectionLimit) track(conn net.Conn, state http.ConnState) {
	l.mu.Lock()
	defer l.mu.Unlock()

	index := slices.Index(l.open, conn)
	if index >= 0 {
		l.open = slices.Delete(l.open, index, index+1)
	}

	// The server still reports on a connection that was closed here, until it notices.
	wasEvicted := index < 0 && state != http.StateNew
	if wasEvicted || state == http.StateClosed {
		return
	}

	if len(l.open) == l.limit {
		abort(l.open[0])
		l.open = slices.Delete(l.open, 0, 1)
	}

	l.open = append(l.open, conn)

	if tcp, ok := conn.(*net.TCPConn); ok && state == http.StateNew {
		_ = tcp.SetWriteBuffer(writeBufferBytes) // The client may have disconnected.
	}
}

// abort closes a connection, and discards what it has not sent. The kernel would otherwise keep that for a
// client that does not read. Both calls fail only if the client has disconnected.
func abort(conn net.Conn) {
	if tcp, ok := conn.(*net.TCPConn); ok {
		_ = tcp.SetLinger(0)
	}

	_ = conn.Close()
}
