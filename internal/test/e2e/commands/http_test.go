package commands

import (
	"fmt"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestUnfinishedRequestsCannotExhaustMemory(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const (
		requests    = 600
		maxMemoryKB = 100 << 10
	)

	// These fit the size limit, and take far more memory once they are parsed.
	var tinyHeaders strings.Builder
	for i := 0; tinyHeaders.Len() < 11<<10; i++ {
		fmt.Fprintf(&tinyHeaders, "%x:\n", i)
	}

	attacks := map[string]string{
		"1 MB of headers":   "Cookie: " + strings.Repeat("a", 1_000_000),
		"many tiny headers": tinyHeaders.String(),
		"no headers":        "",
	}

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	f.WaitReady()

	for name, headers := range attacks {
		request := []byte("GET /status HTTP/1.1\r\nHost: localhost\r\n" + headers)
		for range requests {
			beginRequest(f, request)
		}

		for _, path := range []string{"/livez", "/readyz"} {
			if code, body := f.Get(path); code != http.StatusOK {
				t.Errorf("GET %s after requests with %s: %d %s", path, name, code, body)
			}
		}

		o.Insert(testenv.UniqueName("a"), 5)
		o.ExpectAll()

		peak := f.PeakMemoryKB()
		t.Logf("peak memory after requests with %s: %d KiB", name, peak)

		if peak >= maxMemoryKB {
			t.Fatalf("the forwarder has used %d KiB, want less than %d", peak, maxMemoryKB)
		}
	}
}

// beginRequest sends the start of a request, and keeps the connection open until the test ends.
func beginRequest(f *e2e.Forwarder, request []byte) {
	f.TB.Helper()

	conn, err := net.DialTimeout("tcp", strings.TrimPrefix(f.URL, "http://"), testenv.Timeout)
	if err != nil {
		f.TB.Fatal(err)
	}
	f.TB.Cleanup(func() { _ = conn.Close() })

	if err := conn.SetWriteDeadline(time.Now().Add(testenv.Timeout)); err != nil {
		f.TB.Fatal(err)
	}

	_, _ = conn.Write(request) // The forwarder may hang up before the end.
}
