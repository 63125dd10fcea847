package web

import (
	"cmp"
	"embed"
	"encoding/json"
	"html/template"
	"net/http"
	"strconv"

	"github.com/outbox-cdc/outbox-cdc/internal/printable"
)

//go:embed page
var pageFiles embed.FS

// handlers serve the status of a forwarder. The page and /status ask the monitor to read the servers
// again. The probes and the metrics do not, so they respond at once even if a server hangs.
type handlers struct {
	monitor  monitor
	template *template.Template
}

func routes(monitor monitor) http.Handler {
	h := handlers{
		monitor:  monitor,
		template: template.Must(template.ParseFS(pageFiles, "page/index.html")),
	}

	mux := http.NewServeMux()
	mux.HandleFunc("GET /{$}", h.page)
	mux.HandleFunc("GET /livez", h.liveness)
	mux.HandleFunc("GET /readyz", h.readiness)
	mux.HandleFunc("GET /status", h.status)
	mux.Handle("GET /metrics", metricsHandler(monitor.OutboxName(), monitor.Document))

	for _, name := range []string{"style.css", "page.js", "format.js", "dom.js", "plots.js", "uplot.js"} {
		mux.HandleFunc("GET /"+name, func(w http.ResponseWriter, r *http.Request) {
			http.ServeFileFS(w, r, pageFiles, "page/"+name)
		})
	}

	return mux
}

func (h handlers) page(w http.ResponseWriter, _ *http.Request) {
	h.monitor.Refresh()

	_ = h.template.Execute(w, h.monitor.DocumentWithActivity(0)) // The client may have disconnected.
}

func (handlers) liveness(w http.ResponseWriter, _ *http.Request) {
	writeJSON(w, http.StatusOK, map[string]any{"live": true})
}

func (h handlers) readiness(w http.ResponseWriter, _ *http.Request) {
	d := h.monitor.Document()

	reason := string(d.Process.Forwarder.State)
	if cause := cmp.Or(d.Reason, d.Process.Forwarder.Reason); cause != "" {
		reason += ": " + cause
	}

	statusCode := http.StatusOK
	if !d.Process.Ready {
		statusCode = http.StatusServiceUnavailable
	}

	writeJSON(w, statusCode, map[string]any{
		"ready":   d.Process.Ready,
		"reason":  reason,
		"verdict": d.Verdict,
	})
}

// status serves the status document. With ?after=<Unix time>, it adds the page's lists and the newer samples.
func (h handlers) status(w http.ResponseWriter, r *http.Request) {
	h.monitor.Refresh()

	query := r.URL.Query()
	if !query.Has("after") {
		writeJSON(w, http.StatusOK, h.monitor.Document())
		return
	}

	// A value that is not a number selects the entire history.
	after, _ := strconv.ParseInt(query.Get("after"), 10, 64)

	writeJSON(w, http.StatusOK, h.monitor.DocumentWithActivity(after))
}

func writeJSON(w http.ResponseWriter, statusCode int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(statusCode)

	encoder := json.NewEncoder(printable.JSON(w))
	encoder.SetIndent("", "  ")

	_ = encoder.Encode(body) // The client may have disconnected.
}
