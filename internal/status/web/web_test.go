package web

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/status"
)

type readyMonitor struct{}

func (readyMonitor) OutboxName() string { return "orders" }

func (readyMonitor) Refresh() {}

func (readyMonitor) Document() status.Document {
	return status.Document{Process: &status.Process{Ready: true}}
}

func (m readyMonitor) DocumentWithActivity(int64) status.Document { return m.Document() }

// announcingMonitor reports each request for its document.
type announcingMonitor struct {
	readyMonitor
	asked chan struct{}
}

func (m announcingMonitor) Document() status.Document {
	m.asked <- struct{}{}

	return m.readyMonitor.Document()
}

func TestJSONResponsesEscapeControlCharacters(t *testing.T) {
	response := httptest.NewRecorder()
	writeJSON(response, http.StatusOK, "a\u009b\u202e")

	if got, want := response.Body.String(), `"a\u009b\u202e"`+"\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestLoopbackListenerRejectsForeignHostNames(t *testing.T) {
	tests := []struct {
		listenIP string
		host     string
		want     int
	}{
		{"127.0.0.1", "other.example", http.StatusForbidden},
		{"127.0.0.1", "other.example:9477", http.StatusForbidden},
		{"127.0.0.1", "localhost.other.example", http.StatusForbidden},
		{"127.0.0.1", "127.0.0.1.other.example", http.StatusForbidden},
		{"::1", "other.example", http.StatusForbidden},

		{"127.0.0.1", "127.0.0.1:9477", http.StatusOK},
		{"127.0.0.1", "192.0.2.1", http.StatusOK},
		{"127.0.0.1", "localhost:9477", http.StatusOK},
		{"127.0.0.1", "LOCALHOST", http.StatusOK},
		{"127.0.0.1", "", http.StatusOK},
		{"::1", "[::1]:9477", http.StatusOK},
		{"::1", "[::1]", http.StatusOK},
		{"0.0.0.0", "forwarder.example:9477", http.StatusOK},
	}

	for _, test := range tests {
		handler := restrictHosts(&net.TCPAddr{IP: net.ParseIP(test.listenIP)}, NewHandler(readyMonitor{}))

		for _, path := range []string{"/", "/status", "/status?after=0", "/metrics", "/readyz", "/livez", "/page.js"} {
			request := httptest.NewRequest(http.MethodGet, path, nil)
			request.Host = test.host

			response := httptest.NewRecorder()
			handler.ServeHTTP(response, request)

			if response.Code != test.want {
				t.Errorf("GET %s on %s with Host %q: got %d, want %d",
					path, test.listenIP, test.host, response.Code, test.want)
			}
		}
	}
}

func TestOversizedHeadersAreRefused(t *testing.T) {
	address := serve(t)

	if code := probe(t, address, strings.Repeat("a", 8<<10)); code != http.StatusOK {
		t.Errorf("with a cookie of 8 KiB: got %d, want 200", code)
	}
	if code := probe(t, address, strings.Repeat("a", 32<<10)); code != http.StatusRequestHeaderFieldsTooLarge {
		t.Errorf("with a cookie of 32 KiB: got %d, want 431", code)
	}
}

func TestIdleConnectionsGiveWayToProbes(t *testing.T) {
	address := serve(t)

	idle := make([]net.Conn, maxConnections)
	for i := range idle {
		conn, err := net.Dial("tcp", address)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = conn.Close() })

		idle[i] = conn
	}

	if code := probe(t, address, ""); code != http.StatusOK {
		t.Errorf("got %d, want 200", code)
	}

	// After requestTimeout, the server would close the connection anyway.
	if err := idle[0].SetReadDeadline(time.Now().Add(requestTimeout / 2)); err != nil {
		t.Fatal(err)
	}
	if _, err := idle[0].Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("read from the oldest connection: got %v, want a reset", err)
	}
}

func TestUnfinishedScrapesDoNotKeepOthersOut(t *testing.T) {
	const (
		request = "GET /metrics HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n"
		clients = maxConnections / 2
	)

	monitor := announcingMonitor{asked: make(chan struct{}, clients)}
	address := serveMonitor(t, monitor)

	// net/http waits for each body before it sends the response.
	for range clients {
		conn, err := net.Dial("tcp", address)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = conn.Close() })

		if _, err := io.WriteString(conn, request); err != nil {
			t.Fatal(err)
		}

		select {
		case <-monitor.asked:
		case <-time.After(requestTimeout / 2):
			t.Fatal("a scrape was refused")
		}
	}
}

// serve runs a server until the test ends, and returns its address.
func serve(t *testing.T) string {
	t.Helper()

	return serveMonitor(t, readyMonitor{})
}

func serveMonitor(t *testing.T, monitor monitor) string {
	t.Helper()

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	result := make(chan error, 1)
	go func() { result <- Serve(t.Context(), listener, NewHandler(monitor)) }()

	t.Cleanup(func() {
		if err := <-result; err != nil {
			t.Error(err)
		}
	})

	return listener.Addr().String()
}

// probe requests /livez over a new connection, and returns the status code.
func probe(t *testing.T, address, cookie string) int {
	t.Helper()

	ctx, cancel := context.WithTimeout(t.Context(), requestTimeout/2)
	defer cancel()

	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+address+"/livez", nil)
	if err != nil {
		t.Fatal(err)
	}
	request.Header.Set("Cookie", cookie)
	request.Close = true

	response, err := http.DefaultClient.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	defer response.Body.Close()

	return response.StatusCode
}
