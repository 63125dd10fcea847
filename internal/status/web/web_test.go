package web

import (
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/status"
)

type readyMonitor struct{}

func (readyMonitor) Refresh() {}

func (readyMonitor) Document() status.Document {
	return status.Document{Process: &status.Process{Ready: true}}
}

func (m readyMonitor) DocumentWithActivity(int64) status.Document { return m.Document() }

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
