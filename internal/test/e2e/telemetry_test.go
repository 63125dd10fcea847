package e2e

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/protobuf/proto"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

func TestPublishedEventJoinsTheProducersTrace(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	requests := make(chan []byte, 10)
	collector := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		requests <- body
	}))
	defer collector.Close()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.env = []string{"OTEL_EXPORTER_OTLP_ENDPOINT=" + collector.URL}
	o.query("SELECT outbox_append('order', '1', 'placed', traceparent => $1)::text", goldenTrace)

	f := o.startStreaming()
	o.expectAll()
	f.stop()

	if len(requests) != 1 {
		t.Fatalf("the collector received %d requests, want 1", len(requests))
	}
	var traces tracepb.TracesData
	if err := proto.Unmarshal(<-requests, &traces); err != nil {
		t.Fatal(err)
	}

	span := traces.ResourceSpans[0].ScopeSpans[0].Spans[0]
	if parent := fmt.Sprintf("00-%x-%x-01", span.TraceId, span.ParentSpanId); parent != goldenTrace {
		t.Errorf("the span's parent is %s, want %s", parent, goldenTrace)
	}
	if header := o.stored()[0].Header.Get("traceparent"); header != goldenTrace {
		t.Errorf("the traceparent header is %s, want %s", header, goldenTrace)
	}
}

func TestHTTPServerShowsHealthStatusAndMetrics(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming()
	o.insertTx("a", 100)
	o.expectAll()
	o.waitConfirmed()

	f.waitMetricBetween("outbox_cdc_slot_lag_bytes", 0, 1<<40)
	f.waitMetric("outbox_cdc_events_already_stored_total", 0)
	f.waitMetric("outbox_cdc_events_deduplicated_total", 0)
	f.waitMetric("outbox_cdc_publish_retries_total", 0)
	f.waitMetric("outbox_cdc_in_flight_events", 0)
	f.waitMetric("outbox_cdc_oldest_unacked_seconds", 0)
	f.waitMetric("outbox_cdc_dead_letters", 0)
	f.waitMetric(`outbox_cdc_reconnects_total{side="postgres"}`, 0)
	f.waitMetric(`outbox_cdc_reconnects_total{side="nats"}`, 0)
	f.waitMetric("outbox_cdc_events_published_total", 100)
	f.waitMetric("outbox_cdc_commit_to_ack_seconds_count", 100)
	f.waitMetric(`outbox_cdc_state{state="streaming"}`, 1)
	f.waitMetricBetween("outbox_cdc_slot_retained_bytes", 0, 1<<40)
	f.waitMetricBetween("outbox_cdc_confirmed_lsn", 1, 1<<60)

	endpoints := map[string]string{
		"/livez":   "",
		"/readyz":  "",
		"/":        "<html",
		"/metrics": `outbox_cdc_events_published_total{outbox="` + o.slot + `"}`,
	}
	for path, want := range endpoints {
		if code, body := f.get(path); code != http.StatusOK || !strings.Contains(body, want) {
			t.Errorf("GET %s: %d %.300s", path, code, body)
		}
	}

	// The keys are spelled out here because clients depend on them.
	var document struct {
		Delivering bool `json:"delivering"`
		Slot       struct {
			Name   string `json:"name"`
			Exists bool   `json:"exists"`
			Active bool   `json:"active"`
		} `json:"slot"`
		Stream struct {
			Messages int `json:"messages"`
		} `json:"stream"`
		LastEvent struct {
			EventID  string `json:"event_id"`
			Sequence int    `json:"sequence"`
		} `json:"last_event"`
	}
	_, body := f.get("/status")
	if err := json.Unmarshal([]byte(body), &document); err != nil {
		t.Fatal(err)
	}

	want := fmt.Sprintf("{true {%s true true} {100} {%s 100}}", o.slot, o.rows()[99])
	if got := fmt.Sprint(document); got != want {
		t.Errorf("GET /status: %s, want %s", got, want)
	}

	addressInUse := strings.TrimPrefix(f.url, "http://")
	expectError(t, o.run("start", "--http", addressInUse), exitOperator, "address|listen", "--http")
}

func TestWaitingEventsAreExportedDuringANATSOutage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	_, nats := o.useProxies()
	f := o.startStreaming()

	o.insert("before", 3)
	o.expectAll()
	o.waitConfirmed()

	// Nothing may request the page or /status, which make the forwarder count in any case.
	nats.Cut()
	o.insert("during", 7)
	f.waitLog("NATS is unreachable")
	f.waitMetric("outbox_cdc_events_waiting", 7)

	nats.Heal()
	f.waitMetric("outbox_cdc_events_waiting", 0)
}

func TestLogCountsTheEventsOfAnOutage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	_, nats := o.useProxies()
	f := o.startStreaming()

	o.insert("before", 3)
	o.expectAll()

	nats.Cut()
	f.waitLog("NATS is unreachable")
	o.expectValue("false", "SELECT active::text FROM pg_replication_slots WHERE slot_name = '"+o.slot+"'")
	o.insert("during", 7)
	nats.Heal()

	f.WaitLine(`"msg":"delivered the events that were waiting".*"events":7\b`, testenv.Timeout)
}

func TestLogOfASlotReplacementNamesTheForwarder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	o.deliverAndStop("before", 1)
	o.dropSlot()

	f := o.start()
	for _, message := range []string{"slot replaced", "queued the undelivered rows"} {
		if record := f.waitLog(message); record["forwarder"] == nil {
			t.Errorf("the record does not name the forwarder: %v", record)
		}
	}
}

func TestOutageLeavesTheOtherServersReconnectsUnchanged(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	const (
		postgresReconnects = `outbox_cdc_reconnects_total{side="postgres"}`
		natsReconnects     = `outbox_cdc_reconnects_total{side="nats"}`
	)

	postgres := testenv.CopyPostgres(t, nil)
	nats := testenv.NATS(t)
	o := newOutboxOn(t, postgres, nats.URL())
	forwarders := []*forwarder{o.startStreaming(), o.startStandby()}

	outage := func(begin, end func()) {
		begin()
		for _, f := range forwarders {
			f.waitMetric(`outbox_cdc_state{state="retrying"}`, 1)
		}

		end()
		o.insert(testenv.UniqueName("a"), 5)
		o.expectAll()
	}

	outage(func() { stopServer(t, postgres, devstack.StopFast) }, func() { startServer(t, postgres) })

	for _, f := range forwarders {
		f.waitMetric(postgresReconnects, 1)
		f.waitMetric(natsReconnects, 0)
	}

	outage(nats.Stop, nats.Start)

	for _, f := range forwarders {
		// The callback of nats.go is asynchronous, and counts again if delivery has resumed before it runs.
		f.waitMetricBetween(natsReconnects, 1, 2)
		f.waitMetric(postgresReconnects, 1)
	}
}

func TestDebugLogIdentifiesEventsWithoutPayload(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := newOutbox(t, testenv.SharedNATS(t))
	f := o.startStreaming("--log-level", "debug")
	o.exec(golden)
	line := f.waitLog("published")

	m := o.published()[0]
	fields := map[string]any{
		"event_id":     goldenID,
		"aggregate_id": `A "1"`,
		"trace_id":     "4bf92f3577b34da6a3ce929d0e0e4736",
		"subject":      m.Subject,
		"position":     m.Header.Get("Outbox-Position"),
		"sequence":     float64(m.Sequence),
	}
	for name, want := range fields {
		if line[name] != want {
			t.Errorf("%s is %v, want %v", name, line[name], want)
		}
	}

	if strings.Contains(f.Stderr(), "ngström") {
		t.Error("the log contains the payload")
	}
}
