package commands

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
	"github.com/outbox-cdc/outbox-cdc/internal/test/e2e"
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

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.Env = []string{"OTEL_EXPORTER_OTLP_ENDPOINT=" + collector.URL}
	o.Query("SELECT outbox_append('order', '1', 'placed', traceparent => $1)::text", e2e.GoldenTrace)

	f := o.StartStreaming()
	o.ExpectAll()
	f.Stop()

	if len(requests) != 1 {
		t.Fatalf("the collector received %d requests, want 1", len(requests))
	}
	var traces tracepb.TracesData
	if err := proto.Unmarshal(<-requests, &traces); err != nil {
		t.Fatal(err)
	}

	span := traces.ResourceSpans[0].ScopeSpans[0].Spans[0]
	if parent := fmt.Sprintf("00-%x-%x-01", span.TraceId, span.ParentSpanId); parent != e2e.GoldenTrace {
		t.Errorf("the span's parent is %s, want %s", parent, e2e.GoldenTrace)
	}
	if header := o.Stored()[0].Header.Get("traceparent"); header != e2e.GoldenTrace {
		t.Errorf("the traceparent header is %s, want %s", header, e2e.GoldenTrace)
	}
}

func TestHTTPServerShowsHealthStatusAndMetrics(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming()
	o.InsertTx("a", 100)
	o.ExpectAll()
	o.WaitConfirmed()

	f.WaitMetricBetween("outbox_cdc_slot_lag_bytes", 0, 1<<40)
	f.WaitMetric("outbox_cdc_events_already_stored_total", 0)
	f.WaitMetric("outbox_cdc_events_deduplicated_total", 0)
	f.WaitMetric("outbox_cdc_publish_retries_total", 0)
	f.WaitMetric("outbox_cdc_in_flight_events", 0)
	f.WaitMetric("outbox_cdc_oldest_unacked_seconds", 0)
	f.WaitMetric("outbox_cdc_dead_letters", 0)
	f.WaitMetric(`outbox_cdc_reconnects_total{side="postgres"}`, 0)
	f.WaitMetric(`outbox_cdc_reconnects_total{side="nats"}`, 0)
	f.WaitMetric("outbox_cdc_events_published_total", 100)
	f.WaitMetric("outbox_cdc_commit_to_ack_seconds_count", 100)
	f.WaitMetric(`outbox_cdc_state{state="streaming"}`, 1)
	f.WaitMetricBetween("outbox_cdc_slot_retained_bytes", 0, 1<<40)
	f.WaitMetricBetween("outbox_cdc_confirmed_lsn", 1, 1<<60)

	endpoints := map[string]string{
		"/livez":   "",
		"/readyz":  "",
		"/":        "<html",
		"/metrics": `outbox_cdc_events_published_total{outbox="` + o.Slot + `"}`,
	}
	for path, want := range endpoints {
		if code, body := f.Get(path); code != http.StatusOK || !strings.Contains(body, want) {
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
	_, body := f.Get("/status")
	if err := json.Unmarshal([]byte(body), &document); err != nil {
		t.Fatal(err)
	}

	want := fmt.Sprintf("{true {%s true true} {100} {%s 100}}", o.Slot, o.Rows()[99])
	if got := fmt.Sprint(document); got != want {
		t.Errorf("GET /status: %s, want %s", got, want)
	}

	addressInUse := strings.TrimPrefix(f.URL, "http://")
	e2e.ExpectError(t, o.Run("start", "--http", addressInUse), e2e.ExitOperator, "address|listen", "--http")
}

func TestWaitingEventsAreExportedDuringANATSOutage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	_, nats := o.UseProxies()
	f := o.StartStreaming()

	o.Insert("before", 3)
	o.ExpectAll()
	o.WaitConfirmed()

	// Nothing may request the page or /status, which make the forwarder count in any case.
	nats.Cut()
	o.Insert("during", 7)
	f.WaitLog("NATS is unreachable")
	f.WaitMetric("outbox_cdc_events_waiting", 7)

	nats.Heal()
	f.WaitMetric("outbox_cdc_events_waiting", 0)
}

func TestLogCountsTheEventsOfAnOutage(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	_, nats := o.UseProxies()
	f := o.StartStreaming()

	o.Insert("before", 3)
	o.ExpectAll()

	nats.Cut()
	f.WaitLog("NATS is unreachable")
	o.ExpectValue("false", "SELECT active::text FROM pg_replication_slots WHERE slot_name = '"+o.Slot+"'")
	o.Insert("during", 7)
	nats.Heal()

	f.WaitLine(`"msg":"delivered the events that were waiting".*"events":7\b`, testenv.Timeout)
}

func TestLogOfASlotReplacementNamesTheForwarder(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	o.DeliverAndStop("before", 1)
	o.DropSlot()

	f := o.Start()
	for _, message := range []string{"slot replaced", "queued the undelivered rows"} {
		if record := f.WaitLog(message); record["forwarder"] == nil {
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
	o := e2e.NewOutboxOn(t, postgres, nats.URL())
	forwarders := []*e2e.Forwarder{o.StartStreaming(), o.StartStandby()}

	outage := func(begin, end func()) {
		begin()
		for _, f := range forwarders {
			f.WaitMetric(`outbox_cdc_state{state="retrying"}`, 1)
		}

		end()
		o.Insert(testenv.UniqueName("a"), 5)
		o.ExpectAll()
	}

	outage(func() { e2e.StopServer(t, postgres, devstack.StopFast) }, func() { e2e.StartServer(t, postgres) })

	for _, f := range forwarders {
		f.WaitMetric(postgresReconnects, 1)
		f.WaitMetric(natsReconnects, 0)
	}

	outage(nats.Stop, nats.Start)

	for _, f := range forwarders {
		// The callback of nats.go is asynchronous, and counts again if delivery has resumed before it runs.
		f.WaitMetricBetween(natsReconnects, 1, 2)
		f.WaitMetric(postgresReconnects, 1)
	}
}

func TestDebugLogIdentifiesEventsWithoutPayload(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	o := e2e.NewOutbox(t, testenv.SharedNATS(t))
	f := o.StartStreaming("--log-level", "debug")
	o.Exec(e2e.Golden)
	line := f.WaitLog("published")

	m := o.Published()[0]
	fields := map[string]any{
		"event_id":     e2e.GoldenID,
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
