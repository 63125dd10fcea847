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
		_ = l.open[0].Close() // The client may have disconnected.
		l.open = slices.Delete(l.open, 0, 1)
	}

	l.open = append(l.open, conn)
}
