package web

import (
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/outbox-cdc/outbox-cdc/internal/forwarder"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
)

// scrapeOf returns our series of a document. The handler begins with an empty one, as in a forwarder.
func scrapeOf(d status.Document) []string {
	current := status.Document{Process: &status.Process{}}
	handler, answer := metricsHandler(func() status.Document { return current }), httptest.NewRecorder()
	current = d
	handler.ServeHTTP(answer, httptest.NewRequest(http.MethodGet, "/metrics", nil))
	return regexp.MustCompile(`(?m)^outbox_cdc_.*`).FindAllString(answer.Body.String(), -1)
}

func fullDocument() status.Document {
	d := status.Document{At: time.Unix(100, 0), Process: &status.Process{Version: "v1", Revision: "abc"}}
	d.Process.Forwarder = forwarder.Status{
		Change: forwarder.Change{State: forwarder.Retrying}, InFlight: 5, Oldest: time.Unix(40, 0), ConfirmedLSN: 7,
		Counters: forwarder.Counters{
			Published: 3, Restored: 16, Lost: 17, Retries: 6, AlreadyStored: 8, Duplicates: 4, PostgresReconnects: 9, NATSReconnects: 10,
			DeadLetters: map[string]int{"refused": 11}, Delays: [19]int{16: 1, 17: 1, 18: 1}, DelaySumSeconds: 12,
		},
	}
	d.DeadLetters, d.Slot.LagBytes, d.Slot.RetainedBytes, d.Slot.SafeWALSize = new(int64(2)), new(int64(13)), new(int64(14)), new(int64(15))
	d.GapEvents = new(int64(18))
	return d
}

func TestMetricsAreExactlyThoseOfTheContract(t *testing.T) {
	series := slices.DeleteFunc(scrapeOf(fullDocument()), func(line string) bool { return strings.HasSuffix(line, "} 0") })
	want := `build_info{goversion="` + runtime.Version() + `",revision="abc",version="v1"} 1
commit_to_ack_seconds_bucket{le="300"} 1
commit_to_ack_seconds_bucket{le="1800"} 2
commit_to_ack_seconds_bucket{le="+Inf"} 3
commit_to_ack_seconds_sum 12
commit_to_ack_seconds_count 3
confirmed_lsn 7
dead_letters 2
dead_letters_total{reason="refused"} 11
events_lost_total 17
events_published_total 3
events_restored_total 16
events_skipped_total{reason="already-stored"} 8
events_skipped_total{reason="duplicate"} 4
gap_events 18
in_flight_events 5
oldest_unacked_seconds 60
publish_retries_total 6
reconnects_total{side="nats"} 10
reconnects_total{side="postgres"} 9
slot_lag_bytes 13
slot_retained_bytes 14
slot_safe_bytes 15
state{state="retrying"} 1`
	if got := strings.ReplaceAll(strings.Join(series, "\n"), "outbox_cdc_", ""); got != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
}

func TestUnknownValuesAreAbsent(t *testing.T) {
	text := strings.Join(scrapeOf(status.Document{Process: &status.Process{}}), "\n")
	if text == "" || regexp.MustCompile(`outbox_cdc_(slot|confirmed|dead_letters )`).MatchString(text) {
		t.Errorf("unknown values are shown:\n%s", text)
	}
}

func TestDashboardAndAlertsNameOnlyRealMetrics(t *testing.T) {
	name := regexp.MustCompile(`\boutbox_cdc_\w+(\{state="[a-z ]+"\})?`)
	known := append(name.FindAllString(strings.Join(scrapeOf(fullDocument()), "\n"), -1), "outbox_cdc_state")
	for _, path := range []string{"../../deploy/grafana/outbox-cdc.json", "../../deploy/prometheus/outbox-cdc.rules.yml"} {
		text, err := os.ReadFile(path)
		if err != nil || !name.Match(text) {
			t.Fatalf("%s names no metric: %v", path, err)
		}
		for _, used := range name.FindAllString(string(text), -1) {
			if !slices.Contains(known, used) {
				t.Errorf("%s names %s, which does not exist", path, used)
			}
		}
	}
}
