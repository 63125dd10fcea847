package inboxprom

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/outbox-cdc/outbox-cdc/inbox"
)

func TestConsumersShareARegistry(t *testing.T) {
	registry := prometheus.NewPedanticRegistry()

	for _, stream := range []string{"ORDERS", "REFUNDS"} {
		registry.MustRegister(newCollector(func() inbox.Stats {
			return inbox.Stats{
				Name:               "billing",
				Stream:             stream,
				Events:             map[string]uint64{"handled": 4, "dead": 0},
				HandlerCalls:       5,
				HandlerTime:        1500 * time.Millisecond,
				HandlerCallsWithin: map[time.Duration]uint64{time.Millisecond: 3},
				HeldMessages:       6,
				DeadLetters:        7,
				Stalled:            map[string]bool{"locked": true, "nats": false},
			}
		}))
	}

	response := httptest.NewRecorder()
	request := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/", nil)
	promhttp.HandlerFor(registry, promhttp.HandlerOpts{}).ServeHTTP(response, request)

	for _, want := range []string{
		`events_total{consumer="billing",result="handled",stream="ORDERS"} 4`,
		`events_total{consumer="billing",result="dead",stream="REFUNDS"} 0`,
		`handler_seconds_bucket{consumer="billing",stream="ORDERS",le="0.001"} 3`,
		`handler_seconds_sum{consumer="billing",stream="ORDERS"} 1.5`,
		`handler_seconds_count{consumer="billing",stream="ORDERS"} 5`,
		`held_messages{consumer="billing",stream="ORDERS"} 6`,
		`dead_letters{consumer="billing",stream="ORDERS"} 7`,
		`stalled{consumer="billing",reason="locked",stream="ORDERS"} 1`,
		`stalled{consumer="billing",reason="nats",stream="ORDERS"} 0`,
	} {
		if !strings.Contains(response.Body.String(), "outbox_cdc_inbox_"+want+"\n") {
			t.Errorf("the response does not contain %s:\n%s", want, response.Body)
		}
	}
}
