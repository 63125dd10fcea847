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

	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

var screenshots = flag.String("screenshots", "", "read the page in Chromium too, and write screenshots into this folder")

// expectPage waits until the page shows a verdict. Page, /status and /readyz must agree.
// rendered are patterns for what the script adds.
func (f *forwarder) expectPage(verdict string, readyz int, headline string, rendered ...string) {
	f.tb.Helper()
	headline = `<h1[^>]*>` + headline
	testenv.Eventually(f.tb, 2*testenv.Deadline, func() error {
		if _, page := f.get("/"); !regexp.MustCompile(headline).MatchString(page) {
			return fmt.Errorf("the page says %s, want %s", regexp.MustCompile(`<h1.*`).FindString(page), headline)
		}
		for path, want := range map[string]int{"/status?after=0": http.StatusOK, "/readyz": readyz} {
			var d status.Document
			code, body := f.get(path)
			if strings.Contains(body, "private") {
				f.tb.Fatalf("%s shows a payload: %s", path, body)
			}
			if json.Unmarshal([]byte(body), &d) != nil || code != want || d.Verdict.Code != verdict || d.Activity != nil && len(d.History) < 2 {
				return fmt.Errorf("%s: %d, want %d and %s: %s", path, code, want, verdict, body)
			}
		}
		return nil
	})
	if *screenshots == "" {
		return
	}
	rendered = append(rendered, headline, `<body class="filled"`, `(?s)(<canvas.*){3}`)
	f.expectInChromium(verdict, rendered, "--window-size=1280,1200")
	f.expectInChromium(verdict+"-narrow-dark", rendered, "--window-size=500,2000", "--blink-settings=preferredColorScheme=0")
}

func (f *forwarder) expectInChromium(name string, patterns []string, args ...string) {
	f.tb.Helper()
	if os.Geteuid() == 0 {
		args = append(args, "--no-sandbox")
	}
	browser := testenv.Run(f.tb, cmp.Or(os.Getenv("CHROMIUM"), "chromium"), append(args,
		"--headless", "--disable-gpu", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--hide-scrollbars",
		"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--user-data-dir="+f.tb.TempDir(), "--enable-logging=stderr",
		"--virtual-time-budget=3000", "--dump-dom", "--screenshot="+filepath.Join(*screenshots, name+".png"), f.url)...)
	browser.WaitExit(0, 2*testenv.Deadline)
	if line := regexp.MustCompile(`.*:CONSOLE.*`).FindString(browser.Stderr()); line != "" { // a script failed, or broke the policy
		f.tb.Errorf("%s: %s", name, line)
	}
	shown, _, _ := strings.Cut(browser.Stdout(), `<script type="application/json"`)
	for _, pattern := range patterns {
		if !regexp.MustCompile(pattern).MatchString(shown) {
			f.tb.Errorf("%s: the page lacks %s", name, pattern)
		}
	}
}

func TestPageExplainsEachState(t *testing.T) {
	t.Parallel()
	const ready, red = http.StatusOK, http.StatusServiceUnavailable
	o := newOutbox(t, testenv.SharedNATS(t))
	postgres, nats := o.behindProxies()
	f := o.startStreaming("--rate", "1000")
	_, standbyNATS := o.behindProxies()
	standby := o.startStandby()
	o.direct()
	o.startLoad(1)
	f.expectPage("delivering", ready, `Delivering [\d.,]+ events/s with \d+ m?s lag\. Nothing is waiting\.`, "1 standby is ready", "changed")
	standby.expectPage("standby", ready, `Standing by\. \S+ is delivering\.`, "standby, serves this page")
	standbyNATS.Cut()
	standby.expectPage("standby-not-ready", red, "This standby is not ready to take over")
	standby.Kill()

	o.insertEvent("a", `"private"`, "returns.eu")
	f.expectPage("dead-letters", ready, `Delivering.* 1 event could not be published\.`, "returns.eu", "outbox-cdc dead-letter retry 1")
	o.run("dead-letter", "discard", "1", "--yes").WaitExit(0, testenv.Deadline)

	postgres.Cut()
	f.expectPage("postgres-unreachable", red, "PostgreSQL is unreachable", "Delivery resumes", "pg_isready")
	postgres.Resume()
	f.waitReady()

	nats.Cut()
	o.insertTx("backlog", 40_000)
	f.expectPage("nats-unreachable", red, `NATS is unreachable\. 4\d,\d+ events are waiting\.`, "The slot retains new events", "nats server check")
	nats.Resume()
	f.expectPage("catching-up", ready, `Catching up: [\d,]+ events are waiting, done in about \d+`, "retrying")
}
