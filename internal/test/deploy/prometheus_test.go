//go:build deploy

package deploy

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	client "github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/outbox-cdc/outbox-cdc/inbox"
	"github.com/outbox-cdc/outbox-cdc/inbox/inboxprom"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

const (
	rulesPath     = "deploy/prometheus/outbox-cdc.rules.yml"
	ruleTestsPath = "deploy/prometheus/outbox-cdc.rules.test.yml"

	appendEventSQL  = "SELECT outbox_append('order', '42', 'placed', '{}')"
	appendPoisonSQL = "SELECT outbox_append('order', '43', 'placed', '{}', topic => 'not a subject')"
)

func TestAlertingRulesPassPromtool(t *testing.T) {
	t.Parallel()

	succeedIn(t, root, "promtool", "check", "rules", "--lint-fatal", rulesPath)
	succeedIn(t, root, "promtool", "test", "rules", ruleTestsPath)
}

func TestEveryAlertHasARuleTest(t *testing.T) {
	t.Parallel()

	alerts := regexp.MustCompile(`- alert: (\w+)`).FindAllStringSubmatch(readFile(t, rulesPath), -1)
	if len(alerts) == 0 {
		t.Fatal("there are no alerts")
	}

	tests := readFile(t, ruleTestsPath)
	for _, alert := range alerts {
		if !strings.Contains(tests, alert[1]) {
			t.Errorf("%s does not mention %s", ruleTestsPath, alert[1])
		}
	}
}

func TestMetricsPassPromtool(t *testing.T) {
	t.Parallel()

	f := startForwarder(t)

	var metrics []byte

	// The gauges that come from PostgreSQL appear after the first observation.
	testenv.Eventually(t, timeout, func() (err error) {
		if metrics, err = get(t, "http://"+f.address+"/metrics"); err != nil {
			return err
		}
		if !strings.Contains(string(metrics), "outbox_cdc_slot_safe_bytes") {
			return errors.New("the slot's metrics are missing")
		}

		return nil
	})

	succeed(t, "sh", "-c", `promtool check metrics <"$0"`, writeTempFile(t, "metrics", string(metrics)))
}

// forwarder is a leader with servers of its own.
type forwarder struct {
	*testenv.Program
	address     string
	databaseURL string
	natsURL     string
	postgres    *testenv.Cluster
}

func startForwarder(t *testing.T) forwarder {
	t.Helper()

	// Without a limit, a slot has no headroom.
	server := testenv.CopyPostgres(t, map[string]string{"max_slot_wal_keep_size": "512MB"})

	f := forwarder{address: freeAddress(t), databaseURL: server.NewDatabase(t), natsURL: testenv.NATS(t).URL(), postgres: server}
	f.Program = testenv.Run(t, testenv.Binary(t), "start", "--setup",
		"--database-url", f.databaseURL,
		"--nats-url", f.natsURL,
		"--http", f.address)
	f.WaitLine(`"state":"streaming"`, timeout)

	return f
}

// startConsumer handles the events of a forwarder until the test ends, and returns the address of its metrics.
func startConsumer(t *testing.T, f forwarder) (address string) {
	t.Helper()

	pool, err := pgxpool.New(t.Context(), f.databaseURL)
	must(t, err)
	t.Cleanup(pool.Close)
	must(t, inbox.Migrate(t.Context(), pool))

	conn, err := nats.Connect(f.natsURL)
	must(t, err)
	t.Cleanup(conn.Close)

	js, err := jetstream.New(conn)
	must(t, err)

	registry := client.NewRegistry()
	server := httptest.NewServer(promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	t.Cleanup(server.Close)

	ignore := func(context.Context, pgx.Tx, inbox.Event) error { return nil }
	consumer, err := inbox.New(pool, js, ignore, inbox.Config{Name: "billing"})
	must(t, err)
	registry.MustRegister(inboxprom.NewCollector(consumer))

	done := make(chan error, 1)
	go func() { done <- consumer.Run(t.Context()) }()
	t.Cleanup(func() { must(t, <-done) })

	return server.Listener.Addr().String()
}

// prometheus is a running Prometheus server.
type prometheus struct {
	t   *testing.T
	url string
}

// The two outboxes differ only in their namespace.
const prometheusConfigTemplate = `
global: {scrape_interval: 2s}
scrape_configs:
  - job_name: pods
    static_configs:
      - {targets: [%q], labels: {namespace: production}}
      - {targets: [%q], labels: {namespace: staging}}
  - job_name: billing
    static_configs:
      - {targets: [%q], labels: {namespace: production}}
`

// startPrometheus takes the addresses to scrape. It does not wait for the server to be ready.
func startPrometheus(t *testing.T, production, staging, consumer string) prometheus {
	t.Helper()

	config := writeTempFile(t, "prometheus.yml", fmt.Sprintf(prometheusConfigTemplate, production, staging, consumer))
	address := freeAddress(t)

	testenv.Run(t, "prometheus",
		"--config.file", config,
		"--storage.tsdb.path", filepath.Join(t.TempDir(), "data"),
		"--web.listen-address", address)

	return prometheus{t: t, url: "http://" + address}
}

// sample is an element of the result of an instant query.
type sample struct {
	Labels map[string]string `json:"metric"`

	// Value has the time, and the value as a string.
	Value [2]any `json:"value"`
}

// query returns the samples of an instant query, except those that are NaN.
func (p prometheus) query(expr string) ([]sample, error) {
	body, err := get(p.t, p.url+"/api/v1/query?query="+url.QueryEscape(expr))
	if err != nil {
		return nil, err
	}

	var response struct {
		Data struct {
			Result []sample `json:"result"`
		} `json:"data"`
	}
	if err := json.Unmarshal(body, &response); err != nil {
		return nil, err
	}

	return slices.DeleteFunc(response.Data.Result, func(s sample) bool { return s.Value[1] == "NaN" }), nil
}

// get returns the body of a response with status 200.
func get(t *testing.T, address string) ([]byte, error) {
	t.Helper()

	request, err := http.NewRequestWithContext(testenv.Context(t, timeout), http.MethodGet, address, nil)
	must(t, err)
	request.Close = true

	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()

	body, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", response.Status, body)
	}

	return body, err
}
