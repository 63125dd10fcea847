package e2e

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

// This file starts and stops forwarders, and observes their logs, HTTP endpoints and metrics.

// forwarder is a running `outbox-cdc start`.
type forwarder struct {
	*testenv.Program
	tb  testing.TB
	url string // The base URL of its HTTP server.
}

// start launches a forwarder without waiting for it.
func (o *outbox) start(args ...string) *forwarder {
	o.tb.Helper()

	address := freeAddress(o.tb)

	return &forwarder{
		Program: o.run(append([]string{"start", "--http", address}, args...)...),
		tb:      o.tb,
		url:     "http://" + address,
	}
}

func freeAddress(tb testing.TB) string {
	tb.Helper()

	port, err := devstack.FreePort(tb.Context())
	if err != nil {
		tb.Fatal(err)
	}

	return devstack.Address(port)
}

// startStreaming runs a forwarder and waits until it streams.
func (o *outbox) startStreaming(args ...string) *forwarder {
	o.tb.Helper()

	f := o.start(args...)
	f.waitState("streaming")
	return f
}

func (o *outbox) startStandby(args ...string) *forwarder {
	o.tb.Helper()

	f := o.start(args...)
	f.waitState("standby")
	f.waitReady()
	return f
}

// deliverAndStop commits n events and runs a forwarder until they are delivered.
func (o *outbox) deliverAndStop(aggregate string, n int) *forwarder {
	o.tb.Helper()

	o.insert(aggregate, n)
	f := o.startStreaming()
	o.waitConfirmed()
	f.stop()

	return f
}

// stop sends SIGTERM and expects a clean exit.
func (f *forwarder) stop() {
	f.tb.Helper()

	f.Signal(syscall.SIGTERM)
	f.WaitExit(0, 2*testenv.Timeout)
}

// waitState waits for the next log line that names one of these states, such as "standby|streaming".
func (f *forwarder) waitState(states string) map[string]any {
	f.tb.Helper()
	return f.waitRecord(`"state":"(` + states + `)"`)
}

// waitLog waits for the next log record with this message and returns its fields.
func (f *forwarder) waitLog(message string) map[string]any {
	f.tb.Helper()
	return f.waitRecord(`"msg":"(` + message + `)"`)
}

// waitRecord waits for the next log record that matches a pattern, and returns its fields.
func (f *forwarder) waitRecord(pattern string) map[string]any {
	f.tb.Helper()

	line := f.WaitLine(pattern, 2*testenv.Timeout)

	var fields map[string]any
	if err := json.Unmarshal([]byte(line), &fields); err != nil {
		f.tb.Fatalf("log line %q: %v", line, err)
	}

	return fields
}

var stateLine = regexp.MustCompile(`"state":"(connecting|standby|streaming|retrying|draining|stopped|failed)"`)

// lastState returns the most recently logged state.
func (f *forwarder) lastState() string {
	state := ""
	for _, line := range f.Lines() {
		if found := stateLine.FindStringSubmatch(line); found != nil {
			state = found[1]
		}
	}

	return state
}

// waitFailed waits until a running forwarder reports that operator action is required.
func (f *forwarder) waitFailed() {
	f.tb.Helper()

	f.waitState("failed")
	f.waitNotReady()
}

// expectFailed waits for the failed state, checks its reason and hint, and kills the forwarder if
// it is still running.
func (f *forwarder) expectFailed(reason, hint string) {
	f.tb.Helper()

	line := f.waitState("failed")
	if !strings.Contains(fmt.Sprint(line["reason"]), reason) || !strings.Contains(fmt.Sprint(line["hint"]), hint) {
		f.tb.Errorf("failed with %v, want %q and the hint %q", line, reason, hint)
	}

	f.Kill()
}

// expectQuietLog checks that the forwarder has not logged every retry.
func (f *forwarder) expectQuietLog() {
	f.tb.Helper()

	if lines := f.Lines(); len(lines) > 20 {
		f.tb.Errorf("%d lines:\n%s", len(lines), strings.Join(lines, "\n"))
	}
}

// get requests a path from the forwarder. If the request fails, it returns 0 and the error text.
func (f *forwarder) get(path string) (code int, body string) {
	f.tb.Helper()

	req, err := http.NewRequestWithContext(testenv.Context(f.tb, testenv.Timeout), http.MethodGet, f.url+path, nil)
	if err != nil {
		f.tb.Fatal(err)
	}
	defer http.DefaultClient.CloseIdleConnections()
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err.Error()
	}
	defer func() { _ = res.Body.Close() }()

	text, err := io.ReadAll(res.Body)
	if err != nil {
		f.tb.Fatal(err)
	}

	return res.StatusCode, string(text)
}

// waitReady waits until /readyz returns 200.
func (f *forwarder) waitReady() {
	f.tb.Helper()

	f.waitReadyz(http.StatusOK)
}

// waitNotReady waits until /readyz returns 503.
func (f *forwarder) waitNotReady() {
	f.tb.Helper()

	f.waitReadyz(http.StatusServiceUnavailable)
}

func (f *forwarder) waitReadyz(want int) {
	f.tb.Helper()

	testenv.Eventually(f.tb, 2*testenv.Timeout, func() error {
		if code, body := f.get("/readyz"); code != want {
			return fmt.Errorf("GET /readyz: %d %s, want %d", code, body, want)
		}
		return nil
	})
}

// metricAbsent is the value of a series that the forwarder does not expose.
const metricAbsent = -1

var outboxLabel = regexp.MustCompile(`\{outbox="\w+"\}|outbox="\w+",|,outbox="\w+"`)

// metric returns the value of a series, written `name` or `name{label="value"}` without the label outbox,
// or metricAbsent.
func (f *forwarder) metric(series string) float64 {
	f.tb.Helper()

	_, body := f.get("/metrics")
	for line := range strings.SplitSeq(outboxLabel.ReplaceAllString(body, ""), "\n") {
		if text, ok := strings.CutPrefix(line, series+" "); ok {
			v, err := strconv.ParseFloat(text, 64)
			if err != nil {
				f.tb.Fatalf("metric %s: %v", series, err)
			}

			return v
		}
	}

	return metricAbsent
}

// waitMetric waits until a series has a value.
func (f *forwarder) waitMetric(series string, want float64) {
	f.tb.Helper()
	f.waitMetricBetween(series, want, want)
}

// waitMetricBetween waits until a series is between low and high, inclusive.
func (f *forwarder) waitMetricBetween(series string, low, high float64) {
	f.tb.Helper()

	testenv.Eventually(f.tb, testenv.Timeout, func() error {
		if v := f.metric(series); v < low || v > high {
			return fmt.Errorf("metric %s is %v, want %v to %v", series, v, low, high)
		}
		return nil
	})
}

func (f *forwarder) peakMemoryKB() int {
	f.tb.Helper()

	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", f.PID()))
	if err != nil {
		f.tb.Fatal(err)
	}

	peak, err := strconv.Atoi(string(regexp.MustCompile(`VmHWM:\s+(\d+) kB`).FindSubmatch(status)[1]))
	if err != nil {
		f.tb.Fatal(err)
	}

	return peak
}
