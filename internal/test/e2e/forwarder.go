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

// Forwarder is a running `outbox-cdc start`.
type Forwarder struct {
	*testenv.Program
	TB  testing.TB
	URL string // The base URL of its HTTP server.
}

// Start launches a forwarder without waiting for it.
func (o *Outbox) Start(args ...string) *Forwarder {
	o.TB.Helper()

	address := FreeAddress(o.TB)

	return &Forwarder{
		Program: o.Run(append([]string{"start", "--http", address}, args...)...),
		TB:      o.TB,
		URL:     "http://" + address,
	}
}

func FreeAddress(tb testing.TB) string {
	tb.Helper()

	port, err := devstack.FreePort(tb.Context())
	if err != nil {
		tb.Fatal(err)
	}

	return devstack.Address(port)
}

// StartStreaming runs a forwarder and waits until it streams.
func (o *Outbox) StartStreaming(args ...string) *Forwarder {
	o.TB.Helper()

	f := o.Start(args...)
	f.WaitState("streaming")
	return f
}

func (o *Outbox) StartStandby(args ...string) *Forwarder {
	o.TB.Helper()

	f := o.Start(args...)
	f.WaitState("standby")
	f.WaitReady()
	return f
}

// DeliverAndStop commits n events and runs a forwarder until they are delivered.
func (o *Outbox) DeliverAndStop(aggregate string, n int) *Forwarder {
	o.TB.Helper()

	o.Insert(aggregate, n)
	f := o.StartStreaming()
	o.WaitConfirmed()
	f.Stop()

	return f
}

// Stop sends SIGTERM and expects a clean exit.
func (f *Forwarder) Stop() {
	f.TB.Helper()

	f.Signal(syscall.SIGTERM)
	f.WaitExit(0, 2*testenv.Timeout)
}

// WaitState waits for the next log line that names one of these states, such as "standby|streaming".
func (f *Forwarder) WaitState(states string) map[string]any {
	f.TB.Helper()
	return f.WaitRecord(`"state":"(` + states + `)"`)
}

// WaitLog waits for the next log record with this message and returns its fields.
func (f *Forwarder) WaitLog(message string) map[string]any {
	f.TB.Helper()
	return f.WaitRecord(`"msg":"(` + message + `)"`)
}

// WaitRecord waits for the next log record that matches a pattern, and returns its fields.
func (f *Forwarder) WaitRecord(pattern string) map[string]any {
	f.TB.Helper()

	line := f.WaitLine(pattern, 2*testenv.Timeout)

	var fields map[string]any
	if err := json.Unmarshal([]byte(line), &fields); err != nil {
		f.TB.Fatalf("log line %q: %v", line, err)
	}

	return fields
}

var stateLine = regexp.MustCompile(`"state":"(connecting|standby|streaming|retrying|draining|stopped|failed)"`)

// LastState returns the most recently logged state.
func (f *Forwarder) LastState() string {
	state := ""
	for _, line := range f.Lines() {
		if found := stateLine.FindStringSubmatch(line); found != nil {
			state = found[1]
		}
	}

	return state
}

// WaitFailed waits until a running forwarder reports that operator action is required.
func (f *Forwarder) WaitFailed() {
	f.TB.Helper()

	f.WaitState("failed")
	f.WaitNotReady()
}

// ExpectFailed waits for the failed state, checks its reason and hint, and kills the forwarder if
// it is still running.
func (f *Forwarder) ExpectFailed(reason, hint string) {
	f.TB.Helper()

	line := f.WaitState("failed")
	if !strings.Contains(fmt.Sprint(line["reason"]), reason) || !strings.Contains(fmt.Sprint(line["hint"]), hint) {
		f.TB.Errorf("failed with %v, want %q and the hint %q", line, reason, hint)
	}

	f.Kill()
}

// ExpectQuietLog checks that the forwarder has not logged every retry.
func (f *Forwarder) ExpectQuietLog() {
	f.TB.Helper()

	if lines := f.Lines(); len(lines) > 20 {
		f.TB.Errorf("%d lines:\n%s", len(lines), strings.Join(lines, "\n"))
	}
}

// Get requests a path from the forwarder. If the request fails, it returns 0 and the error text.
func (f *Forwarder) Get(path string) (code int, body string) {
	f.TB.Helper()

	req, err := http.NewRequestWithContext(testenv.Context(f.TB, testenv.Timeout), http.MethodGet, f.URL+path, nil)
	if err != nil {
		f.TB.Fatal(err)
	}
	defer http.DefaultClient.CloseIdleConnections()
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, err.Error()
	}
	defer func() { _ = res.Body.Close() }()

	text, err := io.ReadAll(res.Body)
	if err != nil {
		f.TB.Fatal(err)
	}

	return res.StatusCode, string(text)
}

// WaitReady waits until /readyz returns 200.
func (f *Forwarder) WaitReady() {
	f.TB.Helper()

	f.waitReadyz(http.StatusOK)
}

// WaitNotReady waits until /readyz returns 503.
func (f *Forwarder) WaitNotReady() {
	f.TB.Helper()

	f.waitReadyz(http.StatusServiceUnavailable)
}

func (f *Forwarder) waitReadyz(want int) {
	f.TB.Helper()

	testenv.Eventually(f.TB, 2*testenv.Timeout, func() error {
		if code, body := f.Get("/readyz"); code != want {
			return fmt.Errorf("GET /readyz: %d %s, want %d", code, body, want)
		}
		return nil
	})
}

// MetricAbsent is the value of a series that the forwarder does not expose.
const MetricAbsent = -1

var outboxLabel = regexp.MustCompile(`\{outbox="\w+"\}|outbox="\w+",|,outbox="\w+"`)

// Metric returns the value of a series, written `name` or `name{label="value"}` without the label outbox,
// or MetricAbsent.
func (f *Forwarder) Metric(series string) float64 {
	f.TB.Helper()

	_, body := f.Get("/metrics")
	for line := range strings.SplitSeq(outboxLabel.ReplaceAllString(body, ""), "\n") {
		if text, ok := strings.CutPrefix(line, series+" "); ok {
			v, err := strconv.ParseFloat(text, 64)
			if err != nil {
				f.TB.Fatalf("metric %s: %v", series, err)
			}

			return v
		}
	}

	return MetricAbsent
}

// WaitMetric waits until a series has a value.
func (f *Forwarder) WaitMetric(series string, want float64) {
	f.TB.Helper()
	f.WaitMetricBetween(series, want, want)
}

// WaitMetricBetween waits until a series is between low and high, inclusive.
func (f *Forwarder) WaitMetricBetween(series string, low, high float64) {
	f.TB.Helper()

	testenv.Eventually(f.TB, testenv.Timeout, func() error {
		if v := f.Metric(series); v < low || v > high {
			return fmt.Errorf("metric %s is %v, want %v to %v", series, v, low, high)
		}
		return nil
	})
}

func (f *Forwarder) PeakMemoryKB() int {
	f.TB.Helper()

	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", f.PID()))
	if err != nil {
		f.TB.Fatal(err)
	}

	peak, err := strconv.Atoi(string(regexp.MustCompile(`VmHWM:\s+(\d+) kB`).FindSubmatch(status)[1]))
	if err != nil {
		f.TB.Fatal(err)
	}

	return peak
}

// StartWithEvents starts a forwarder, and returns once it has delivered n events.
func (o *Outbox) StartWithEvents(n int) *Forwarder {
	o.TB.Helper()

	f := o.StartStreaming()
	o.InsertTx("first", n)
	o.DeliverAll()

	return f
}
