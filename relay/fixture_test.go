package relay_test

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/relay"
)

func TestMain(m *testing.M) { os.Exit(testenv.Main(m)) }

// newConfig returns the configuration of an outbox in a new database on the shared servers.
func newConfig(t *testing.T) relay.Config {
	t.Helper()

	name := testenv.UniqueName("relay")

	return relay.Config{
		DatabaseURL: testenv.Postgres(t).NewDatabase(t),
		NATSURL:     testenv.SharedNATS(t),
		Slot:        name,
		Stream:      name,
		Subject:     name + ".{event_type}",
		Logger:      slog.New(slog.NewTextHandler(t.Output(), nil)),
	}
}

// start runs a relay until stop is called or the test ends. Run must then return nil.
func start(t *testing.T, cfg relay.Config) (stop func()) {
	t.Helper()

	ctx, cancel := context.WithCancel(t.Context())

	var running sync.WaitGroup
	running.Go(func() {
		if err := relay.Run(ctx, cfg); err != nil {
			t.Errorf("Run: %v", err)
		}
	})

	stop = func() {
		cancel()
		running.Wait()
	}
	t.Cleanup(stop)

	return stop
}

func appendEvent(t *testing.T, cfg relay.Config, eventType string) {
	t.Helper()

	testenv.Query(t, cfg.DatabaseURL, "SELECT outbox_append('order', '1', $1, '{}')", eventType)
}

// dropSlot retries, because the WAL sender of a stopped relay may not have exited yet.
func dropSlot(t *testing.T, cfg relay.Config) {
	t.Helper()

	testenv.Eventually(t, testenv.Timeout, func() error {
		_, err := testenv.TryQuery(t.Context(), cfg.DatabaseURL, "SELECT pg_drop_replication_slot($1)::text", cfg.Slot)

		return err
	})
}

// expectEvents waits until the stream holds exactly the events of these types, in this order.
func expectEvents(t *testing.T, cfg relay.Config, want ...string) {
	t.Helper()

	testenv.Eventually(t, testenv.Timeout, func() error {
		var got []string
		for _, message := range testenv.DumpHeaders(t, cfg.NATSURL, cfg.Stream) {
			got = append(got, message.Subject[strings.LastIndex(message.Subject, ".")+1:])
		}

		if !slices.Equal(got, want) {
			return fmt.Errorf("the stream has %v, want %v", got, want)
		}

		return nil
	})
}

func get(handler http.Handler, path string) *httptest.ResponseRecorder {
	response := httptest.NewRecorder()
	handler.ServeHTTP(response, httptest.NewRequest(http.MethodGet, path, nil))

	return response
}

// waitState waits until the readiness check reports the state.
func waitState(t *testing.T, handler http.Handler, state string) {
	t.Helper()

	testenv.Eventually(t, testenv.Timeout, func() error {
		if body := get(handler, "/readyz").Body.String(); !strings.Contains(body, `"reason": "`+state) {
			return fmt.Errorf("got %s, want state %s", body, state)
		}

		return nil
	})
}

func must(t *testing.T, err error) {
	t.Helper()

	if err != nil {
		t.Fatal(err)
	}
}

// requirePassword makes the shared server ask one role for its password.
func requirePassword(t *testing.T, databaseURL, role string) {
	t.Helper()

	path := testenv.Query(t, databaseURL, "SHOW hba_file")[0]

	rules, err := os.ReadFile(path)
	must(t, err)

	rule := "host all " + role + " 127.0.0.1/32 scram-sha-256\n"
	must(t, os.WriteFile(path, append([]byte(rule), rules...), 0o600))

	testenv.Postgres(t).Reload(t)
}
