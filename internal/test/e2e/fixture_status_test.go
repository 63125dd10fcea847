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
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/rules"
	"github.com/outbox-cdc/outbox-cdc/internal/status"
	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
	"github.com/outbox-cdc/outbox-cdc/sink"
)

// This file checks what an operator sees: the verdict, the status page, gaps, incidents, dead letters,
// and the reports of wait, verify, show and check.

// statusReport is the part of the JSON output of status that tests check.
type statusReport struct {
	Verdict       struct{ Code string }
	Leader        *string
	Standbys      []string
	MissingEvents int                        `json:"missing_events"`
	GapEvents     int                        `json:"gap_events"`
	DeadLetters   int                        `json:"dead_letters"`
	HeldEvents    int                        `json:"held_events"`
	WaitingEvents *int64                     `json:"waiting_events"`
	OldestSeconds *float64                   `json:"oldest_undelivered_seconds"`
	LastEvent     *struct{ Sequence uint64 } `json:"last_event"`
}

// waitVerdict waits until status reports this verdict and exit code.
func (o *outbox) waitVerdict(verdict string, exitCode int) (report statusReport) {
	o.tb.Helper()

	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		p := o.run("status", "--json")
		code := p.Wait(testenv.Timeout)
		expectNoOutput(o.tb, p, noLossClaims)

		report = statusReport{}
		if err := json.Unmarshal([]byte(p.Stdout()), &report); err != nil {
			return fmt.Errorf("read status: %w: %s", err, p.Stderr())
		}
		if report.Verdict.Code != verdict || code != exitCode {
			return fmt.Errorf("status reports %s with exit code %d, want %s with %d",
				report.Verdict.Code, code, verdict, exitCode)
		}
		return nil
	})
	return report
}

// expectMode waits until status reports a publishing mode.
func (o *outbox) expectMode(want sink.Mode) {
	o.tb.Helper()

	testenv.Eventually(o.tb, testenv.Timeout, func() error {
		status := o.run("status", "--json")
		status.Wait(testenv.Timeout)

		if !strings.Contains(status.Stdout(), `"publishing_mode": "`+string(want)+`"`) {
			return fmt.Errorf("status does not report mode %s:\n%s", want, status.Stdout())
		}

		return nil
	})
}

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

	// Each word of a command is an element.
	visible = regexp.MustCompile(`<span>([^<\s]*)</span>`).ReplaceAllString(visible, "$1")

	for _, pattern := range patterns {
		if !regexp.MustCompile(pattern).MatchString(visible) {
			f.tb.Errorf("%s: the page does not match %s", name, pattern)
		}
	}
}

// expectGap checks that the metric, status, wait and prune all know of the gap.
func (o *outbox) expectGap(f *forwarder) {
	o.tb.Helper()

	f.waitMetric("outbox_cdc_gap_events", gapSize)
	f.waitMetric("outbox_cdc_missing_events", gapSize)
	if got := o.waitVerdict("missing", 3); got.GapEvents != gapSize {
		o.tb.Errorf("status reports a gap of %d events, want %d", got.GapEvents, gapSize)
	}
	expectError(o.tb, o.run("wait"), exitOperator, ".", "outbox-cdc recover")

	o.waitConfirmed()
	o.expectPrune(pruned{Deleted: len(o.rows()) - gapSize}, "--dry-run")
}

// expectGapClosed checks that the alert has cleared and that the stream holds each row once.
// Recovered events arrive late, so their order is not checked.
func (o *outbox) expectGapClosed(f *forwarder) {
	o.tb.Helper()

	o.deliverAll()
	o.waitVerdict("delivering", 0)
	f.waitMetric("outbox_cdc_gap_events", 0)
	f.waitMetric("outbox_cdc_missing_events", 0)

	got := slices.Sorted(slices.Values(testenv.MessageIDs(o.stored())))
	want := slices.Sorted(slices.Values(o.rows()))
	if !slices.Equal(got, want) {
		o.tb.Errorf("stream holds %s, want %s", summary(got), summary(want))
	}
}

// incidentReport is the part of the JSON output of status and verify that lists incidents.
type incidentReport struct {
	Incidents []damageItem
}

// expectIncident checks that status, verify and the metric report exactly these events.
func (o *outbox) expectIncident(f *forwarder, kind string, ids []string) {
	o.tb.Helper()

	f.waitMetric(`outbox_cdc_incident_events{kind="`+kind+`"}`, float64(len(ids)))
	o.waitVerdict("incident", exitOperator)

	for _, command := range []string{"status", "verify"} {
		got := documentOf[incidentReport](o, exitOperator, command).Incidents
		if len(got) != 1 || got[0].Kind != kind || !slices.Equal(got[0].EventIDs, ids) {
			o.tb.Fatalf("%s reports the incidents %+v, want %s: %s", command, got, kind, summary(ids))
		}

		text := o.run(command)
		text.WaitExit(exitOperator, testenv.Timeout)

		if !strings.Contains(text.Stdout(), strings.Join(ids, ", ")) {
			o.tb.Errorf("%s does not name the events: %s", command, text.Stdout())
		}
	}
}

const deadLetterTable = "outbox_cdc.outbox_dead_letter"

const unresolvedDeadLettersSQL = `
	SELECT coalesce(event_id::text, '')
	FROM outbox_cdc.outbox_dead_letter
	WHERE resolved_at IS NULL AND reason_code <> 'held'
	ORDER BY id`

// expectDeadLetters waits until exactly these events are unresolved dead letters.
func (o *outbox) expectDeadLetters(ids ...string) {
	o.tb.Helper()

	testenv.Eventually(o.tb, 2*testenv.Timeout, func() error {
		if got := o.query(unresolvedDeadLettersSQL); !slices.Equal(got, ids) {
			return fmt.Errorf("dead letters of %q, want %q", got, ids)
		}
		return nil
	})
}

// deadLetters is the JSON output of dead-letter list.
type deadLetters struct {
	DeadLetters []struct {
		ID         int
		EventID    string `json:"event_id"`
		ReasonCode string `json:"reason_code"`
		Held       int
	} `json:"dead_letters"`
	Open int
}

// expectListedDeadLetters checks that dead-letter list reports exactly these events, with reasons.
func (o *outbox) expectListedDeadLetters(want ...string) {
	o.tb.Helper()

	list := documentOf[deadLetters](o, exitOK, "dead-letter", "list")

	var got []string
	for _, deadLetter := range list.DeadLetters {
		got = append(got, deadLetter.EventID)
		if deadLetter.ReasonCode == "" {
			o.tb.Errorf("dead letter %d has no reason code", deadLetter.ID)
		}
	}

	if list.Open != len(want) || !slices.Equal(got, want) {
		o.tb.Fatalf("dead-letter list: %+v, want %v", list, want)
	}
}

// deliverAll waits until everything committed so far is delivered.
func (o *outbox) deliverAll() {
	o.tb.Helper()

	// The default of --timeout is too short for a large backlog while other tests are running.
	const timeout = 4 * testenv.Timeout

	o.run("wait", "--timeout", timeout.String()).WaitExit(0, timeout+testenv.Timeout)
}

// deliverAllButLost waits until only the lost events of an open incident are undelivered.
func (o *outbox) deliverAllButLost() {
	o.tb.Helper()
	expectError(o.tb, o.run("wait"), exitOperator, "lost", "^(hint: )?outbox-cdc accept")
}

// deliverAllButDeadLetters waits until only dead letters and the events that they hold are undelivered.
func (o *outbox) deliverAllButDeadLetters() {
	o.tb.Helper()

	p := o.run("wait")
	p.WaitExit(exitOperator, 4*testenv.Timeout)
	expectContains(o.tb, p.Stderr(), "dead-letter retry")
}

// rejectDeadLetters makes a leader fail at an event with a wrong subject, which no check can foresee.
func (o *outbox) rejectDeadLetters() (undo func()) {
	o.tb.Helper()
	o.exec("ALTER TABLE " + deadLetterTable + " ADD CONSTRAINT obstacle CHECK (reason_code NOT LIKE 'subject%')")

	return func() { o.exec("ALTER TABLE " + deadLetterTable + " DROP CONSTRAINT obstacle") }
}

// verification is the JSON output of verify.
type verification struct {
	Checked  int
	InStream int `json:"in_stream"`
	Missing  []struct {
		EventID string `json:"event_id"`
	}
	Duplicates []struct{ Sequences []uint64 }
	Inversions []struct{ Sequences []uint64 } `json:"order_inversions"`
	Unknown    int                            `json:"unknown_count"`
	Skipped    int                            `json:"skipped_count"`
	AgedOut    int                            `json:"aged_out_count"`
	OK         bool
}

type shownEvent struct {
	EventID     string `json:"event_id"`
	EventType   string `json:"event_type"`
	AggregateID string `json:"aggregate_id"`
	OccurredAt  string `json:"occurred_at"`
	State       string
	Subject     string
	Sequence    uint64
	Position    string
	Hint        string
	AcceptedBy  string `json:"accepted_by"`
	AcceptedAt  string `json:"accepted_at"`
	Messages    []struct {
		Sequence    uint64
		Republished string
	}
	Consumers []struct {
		Name         string
		Acknowledged *bool
	}
}

func (o *outbox) show(args ...string) []shownEvent {
	o.tb.Helper()

	return documentOf[struct{ Events []shownEvent }](o, exitOK, append([]string{"show"}, args...)...).Events
}

func (o *outbox) expectStates(want []string, args ...string) []shownEvent {
	o.tb.Helper()

	events := o.show(args...)

	var got []string
	for _, event := range events {
		got = append(got, event.State)
	}

	if !slices.Equal(got, want) {
		o.tb.Fatalf("show %s: the states are %q, want %q", args, got, want)
	}

	return events
}

// expectAcceptedBy checks that show attributes an event to the role of the test.
func (o *outbox) expectAcceptedBy(id string) {
	o.tb.Helper()

	event := o.expectStates([]string{"skipped"}, id)[0]
	if role := o.value("SELECT session_user::text"); event.AcceptedBy != role || event.AcceptedAt == "" {
		o.tb.Errorf("got %+v, want it accepted by %s", event, role)
	}
}

// findings runs setup or check, which must succeed, and returns the findings by code.
func (o *outbox) findings(args ...string) map[string]rules.Finding {
	o.tb.Helper()
	p := o.run(append(args, "--json")...)
	p.WaitExit(0, testenv.Timeout)

	var report struct {
		Findings rules.Findings `json:"findings"`
	}
	if err := json.Unmarshal([]byte(p.Stdout()), &report); err != nil {
		o.tb.Fatal(err)
	}

	byCode := map[string]rules.Finding{}
	for _, finding := range report.Findings {
		byCode[string(finding.Code)] = finding
	}
	return byCode
}

func expectWarning(t *testing.T, findings map[string]rules.Finding, code, fixSuffix string) {
	t.Helper()
	if got := findings[code]; got.Level != rules.LevelWarn || !strings.HasSuffix(got.Fix, fixSuffix) {
		t.Errorf("no warning %s with a fix ending in %q in %v", code, fixSuffix, findings)
	}
}
