package relay

import (
	"net/http"
	"sync/atomic"

	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/status/web"
)

// Handler serves the status page and the health checks of the [Run] that has it in its [Config]:
//
//	GET /         the status page
//	GET /status   the same as JSON
//	GET /livez    always 200
//	GET /readyz   200 while the relay leads or is ready to take over, and 503 otherwise
//	GET /metrics  the metrics of the relay and the Go runtime, for a service without a registry
//
// The zero value is ready to use, and may be mounted before Run is called. While no relay is running,
// everything but /livez responds with 503. A Handler serves one Run at a time, and must not be copied.
//
// All links are relative, so it works under [http.StripPrefix]. It is read-only and shows no payloads
// or credentials. It does show host names and event IDs, and has no authentication of its own.
type Handler struct {
	running atomic.Pointer[http.Handler]
}

// ServeHTTP implements [http.Handler].
func (h *Handler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if running := h.running.Load(); running != nil {
		(*running).ServeHTTP(w, r)
	} else {
		web.ServeNotRunning(w, r)
	}
}

// attach serves the monitor's document until detach is called. It does nothing if h is nil.
func (h *Handler) attach(monitor *status.Monitor) (detach func(), err error) {
	if h == nil {
		return func() {}, nil
	}

	handler := web.NewHandler(monitor)
	if !h.running.CompareAndSwap(nil, &handler) {
		return nil, invalidField("Handler", "is in use by another Run")
	}

	return func() { h.running.Store(nil) }, nil
}
