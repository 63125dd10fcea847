package web

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/status"
)

const requestTimeout = 20 * time.Second

// Anyone who can reach the port can leave requests unfinished. Together, these limits bound the
// memory that such requests hold.
const (
	// net/http adds 4 KiB. Thousands of tiny headers take about 25 times their size once they are parsed.
	maxHeaderBytes = 8 << 10

	maxConnections = 64

	// The kernel would buffer megabytes for a client that does not read, and they count toward a container's limit.
	writeBufferBytes = 32 << 10
)

// contentSecurityPolicy restricts the page to its own files and forbids inline scripts and styles.
const contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; " +
	"img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"

// monitor is implemented by [status.Monitor].
type monitor interface {
	OutboxName() string
	Refresh()
	Document() status.Document
	DocumentWithActivity(after int64) status.Document
}

// NewHandler returns the endpoints of a running forwarder.
func NewHandler(monitor monitor) http.Handler {
	return withSecurityHeaders(routes(monitor))
}

// ServeNotRunning responds in place of [NewHandler] while there is no forwarder.
func ServeNotRunning(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == "/livez" {
		handlers{}.liveness(w, r)
		return
	}

	writeJSON(w, http.StatusServiceUnavailable, map[string]any{"ready": false, "reason": "not running"})
}

// Serve handles requests until ctx is canceled, and then returns nil. It closes the listener.
func Serve(ctx context.Context, listener net.Listener, handler http.Handler) error {
	connections := &connectionLimit{limit: maxConnections}

	server := &http.Server{
		Handler:        restrictHosts(listener.Addr(), handler),
		ReadTimeout:    requestTimeout,
		WriteTimeout:   requestTimeout,
		MaxHeaderBytes: maxHeaderBytes,
		ConnState:      connections.track,
	}

	stop := context.AfterFunc(ctx, func() { _ = server.Close() })
	defer stop()

	if err := server.Serve(listener); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("serve HTTP: %w", err)
	}

	return nil
}

func restrictHosts(listenAddr net.Addr, handler http.Handler) http.Handler {
	// On other interfaces, clients legitimately use host names that this process cannot know.
	if addr, ok := listenAddr.(*net.TCPAddr); ok && addr.IP.IsLoopback() {
		return rejectForeignHosts(handler)
	}

	return handler
}

// rejectForeignHosts prevents DNS rebinding, in which a website resolves its own name to 127.0.0.1
// so that a browser lets it read local services. Such a request has the website's name as its Host.
func rejectForeignHosts(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		host := (&url.URL{Host: r.Host}).Hostname()

		// HTTP/1.0 health checks send no Host. Browsers always do.
		isAllowed := r.Host == "" || strings.EqualFold(host, "localhost") || net.ParseIP(host) != nil
		if !isAllowed {
			http.Error(w, "the Host header must be localhost or an IP address", http.StatusForbidden)
			return
		}

		next.ServeHTTP(w, r)
	})
}

func withSecurityHeaders(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Security-Policy", contentSecurityPolicy)
		w.Header().Set("Cache-Control", "no-store")

		next.ServeHTTP(w, r)
	})
}
