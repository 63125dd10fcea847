package e2e

import (
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/devstack"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

var screenshots = flag.String("screenshots", "",
	"also render the status page in Chromium, and save screenshots in this directory")

// expectPage waits until the status page, /status and /readyz agree on a verdict. The patterns in
// rendered match what the page's script adds, and are checked only with -screenshots.
func (f *forwarder) expectPage(verdict string, readyz int, headline string, rendered ...string) {
	f.tb.Helper()

	headline = `<h1[^>]*>` + headline
	testenv.Eventually(f.tb, 2*testenv.Timeout, func() error {
		if _, page := f.get("/"); !regexp.MustCompile(headline).MatchString(page) {
			return fmt.Errorf("the page shows %s, want %s", regexp.MustCompile(`<h1.*`).FindString(page), headline)
		}
		if err := f.checkDocument("/status?after=0", http.StatusOK, verdict); err != nil {
			return err
		}
		return f.checkDocument("/readyz", readyz, verdict)
	})

	if *screenshots == "" {
		return
	}

	rendered = append(rendered, headline, `<body class="filled"`, `(?s)(<canvas.*){3}`)
	f.expectInChromium(verdict, rendered, "--window-size=1280,1200")
	f.expectInChromium(verdict+"-narrow-dark", rendered, "--window-size=500,2000", "--blink-settings=preferredColorScheme=0")
}

// checkDocument returns an error unless path serves a status document with this code and verdict.
func (f *forwarder) checkDocument(path string, wantCode int, verdict string) error {
	f.tb.Helper()

	code, body := f.get(path)
	if strings.Contains(body, "private") {
		f.tb.Fatalf("%s exposes a payload: %s", path, body)
	}

	var document status.Document
	if err := json.Unmarshal([]byte(body), &document); err != nil {
		return fmt.Errorf("parse %s: %w: %s", path, err, body)
	}

	if code != wantCode || document.Verdict.Code != verdict {
		return fmt.Errorf("%s: %d, want %d and %s: %s", path, code, wantCode, verdict, body)
	}
	if document.Activity != nil && len(document.History) < 2 {
		return fmt.Errorf("%s has too few samples for a chart: %s", path, body)
	}
	return nil
}

// waitHistory waits until the plots have n samples. They are taken every two seconds.
func (f *forwarder) waitHistory(n int) {
	f.tb.Helper()

	testenv.Eventually(f.tb, 4*testenv.Timeout, func() error {
		_, body := f.get("/status?after=0")

		var activity status.Activity
		if err := json.Unmarshal([]byte(body), &activity); err != nil {
			return err
		}
		if len(activity.History) < n {
			return fmt.Errorf("%d samples, want %d", len(activity.History), n)
		}
		return nil
	})
}

// expectInChromium renders the page, saves a screenshot and matches the patterns against the DOM.
func (f *forwarder) expectInChromium(name string, patterns []string, args ...string) {
	f.tb.Helper()

	if os.Geteuid() == 0 {
		args = append(args, "--no-sandbox")
	}
	args = append(args,
		"--headless",
		"--disable-gpu",
		"--no-first-run",
		"--disable-background-networking",
		"--disable-component-update",
		"--hide-scrollbars",
		"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
		"--user-data-dir="+f.tb.TempDir(),
		"--enable-logging=stderr",
		"--virtual-time-budget=3000",
		"--dump-dom",
		"--screenshot="+filepath.Join(*screenshots, name+".png"),
		f.url,
	)

	browser := testenv.Run(f.tb, cmp.Or(os.Getenv("CHROMIUM"), "chromium"), args...)
	browser.WaitExit(0, 2*testenv.Timeout)

	// Console output means that a script failed or violated the content security policy.
	if line := regexp.MustCompile(`.*:CONSOLE.*`).FindString(browser.Stderr()); line != "" {
		f.tb.Errorf("%s: %s", name, line)
	}

	visible, _, _ := strings.Cut(browser.Stdout(), `<script type="application/json"`)
	for _, pattern := range patterns {
		if !regexp.MustCompile(pattern).MatchString(visible) {
			f.tb.Errorf("%s: the page does not match %s", name, pattern)
		}
	}
}

// newOrderService returns an outbox on servers of its own, with names that suit a screenshot.
func newOrderService(t *testing.T, opts devstack.PostgresOptions) *outbox {
	t.Helper()

	server := testenv.NewPostgres(t, opts)
	testenv.Exec(t, server.URL("postgres"), "CREATE DATABASE shop")

	return newOutboxOn(t, server, testenv.NATS(t).URL(), func(o *outbox) {
		o.databaseURL = server.URL("shop")
		o.slot = "orders"
		o.stream = "ORDERS"
	})
}

//test:slow
func TestPageExplainsEachState(t *testing.T) {
	t.Parallel()

	const (
		ready    = http.StatusOK
		notReady = http.StatusServiceUnavailable
	)

	// Counting the backlog has a time limit, which the WAL of other tests on a shared server would use up.
	o := newOrderService(t, devstack.PostgresOptions{})
	postgres, nats := o.useProxies()
	f := o.startStreaming("--rate", "250")

	// The standby forwarder has its own proxies, so that it can be disconnected separately.
	_, standbyNATS := o.useProxies()
	standby := o.startStandby()
	o.bypassProxies()

	load := o.startLoad(1)
	if *screenshots != "" {
		f.waitHistory(30)
	}
	f.expectPage("delivering", ready, `Delivering [\d.,]+ events/s with \d+ m?s lag\. Nothing is waiting\.`,
		"1 standby is ready", "changed", `Last (\d+ seconds|\d minutes)`)
	standby.expectPage("standby", ready, `Standing by\. \S+ is delivering\.`, "standby, serves this page")

	load.end()

	standbyNATS.Cut()
	standby.expectPage("standby-not-ready", notReady, "This standby is not ready to take over")
	standby.Kill()

	o.insertEvent("a", `"private"`, "returns.eu")
	f.expectPage("dead-letters", ready, `Delivering.* 1 event could not be published\.`,
		"returns.eu", "outbox-cdc dead-letter retry --number 1")
	o.run("dead-letter", "discard", "--number", "1", "--yes").WaitExit(0, testenv.Timeout)

	postgres.Cut()
	f.expectPage("postgres-unreachable", notReady, "PostgreSQL is unreachable", "Delivery resumes", "pg_isready")
	postgres.Resume()
	f.waitReady()

	o.waitConfirmed()
	nats.Cut()
	o.insertTx("backlog", 9000)
	f.expectPage("nats-unreachable", notReady, `NATS is unreachable\. 9,000 events are waiting\.`,
		"The slot retains new events", "nats server check")

	nats.Resume()
	f.expectPage("catching-up", ready, `Catching up: [\d,]+ events are waiting, done in about \d+`, "retrying")
}

//test:slow
func TestPageExplainsAStallAndAnIncident(t *testing.T) {
	t.Parallel()

	o := newOrderService(t, devstack.PostgresOptions{})
	f := o.startStreaming("--recover=false")

	o.updateStream(rejectAfter(40))
	o.insert("42", 52)
	f.expectPage("stalled", http.StatusServiceUnavailable, `Not delivering\.`, "the stream is full", "--max-msgs")

	o.updateStream(rejectAfter(-1))
	o.deliverAll()

	skipByChangingPublication(o)
	o.waitVerdict("gap", exitOperator)
	o.exec("DELETE FROM outbox WHERE aggregate_id = 'skipped'")
	o.succeed("recover")
	f.expectPage("incident", http.StatusOK, "Events have been lost or orphaned", "accept incidents --yes")
}

//test:slow
func TestPageWarnsBeforeAndAfterSlotIsLost(t *testing.T) {
	t.Parallel()

	o := newOrderService(t, devstack.PostgresOptions{Settings: map[string]string{"max_slot_wal_keep_size": "1MB"}})
	f := o.startStreaming("--recover=false")

	// The open transaction keeps the slot from releasing WAL.
	writer := o.connect()
	execInSession(t, writer, "BEGIN; SELECT outbox_append('order', '1', 'placed')")
	o.advanceWALSegments(3)
	f.expectPage("slot-unreserved", http.StatusServiceUnavailable, "The slot is about to be lost")
	f.WaitLine(`"slot-unreserved".*"hint":"ALTER SYSTEM`, testenv.Timeout)

	// The checkpoint removes WAL that the slot still needs.
	o.exec("CHECKPOINT")
	f.expectPage("slot-lost", http.StatusServiceUnavailable, "Not delivering. The slot is lost", "outbox-cdc recover")

	execInSession(t, writer, "COMMIT")
	o.insert("a", 3)
	expectError(t, o.run("check"), exitOperator, "is lost", "outbox-cdc recover")

	o.run("recover").WaitExit(0, 2*testenv.Timeout)
	o.expectAll()
	f.waitReady()
}
