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

// StatusReport is the part of the JSON output of status that tests check.
type StatusReport struct {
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

// WaitVerdict waits until status reports this verdict and exit code.
func (o *Outbox) WaitVerdict(verdict string, exitCode int) (report StatusReport) {
	o.TB.Helper()

	testenv.EventuallySparingly(o.TB, testenv.Timeout, func() error {
		p := o.Run("status", "--json")
		code := p.Wait(testenv.Timeout)
		ExpectNoOutput(o.TB, p, NoLossClaims)

		report = StatusReport{}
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

// ExpectMode waits until status reports a publishing mode.
func (o *Outbox) ExpectMode(want sink.Mode) {
	o.TB.Helper()

	testenv.Eventually(o.TB, testenv.Timeout, func() error {
		status := o.Run("status", "--json")
		status.Wait(testenv.Timeout)

		if !strings.Contains(status.Stdout(), `"publishing_mode": "`+string(want)+`"`) {
			return fmt.Errorf("status does not report mode %s:\n%s", want, status.Stdout())
		}

		return nil
	})
}

// Screenshots is the directory that the flag -screenshots names, or "".
var Screenshots = flag.String("screenshots", "",
	"also render the status page in Chromium, and save screenshots in this directory")

// ExpectPage waits until the status page, /status and /readyz agree on a verdict. The patterns in
// rendered match what the page's script adds, and are checked only with -screenshots.
func (f *Forwarder) ExpectPage(verdict string, readyz int, headline string, rendered ...string) {
	f.TB.Helper()

	headline = `<h1[^>]*>` + headline
	testenv.Eventually(f.TB, 2*testenv.Timeout, func() error {
		if _, page := f.Get("/"); !regexp.MustCompile(headline).MatchString(page) {
			return fmt.Errorf("the page shows %s, want %s", regexp.MustCompile(`<h1.*`).FindString(page), headline)
		}
		if err := f.checkDocument("/status?after=0", http.StatusOK, verdict); err != nil {
			return err
		}
		return f.checkDocument("/readyz", readyz, verdict)
	})

	if *Screenshots == "" {
		return
	}

	rendered = append(rendered, headline, `<body class="filled"`, `(?s)(<canvas.*){3}`)
	f.expectInChromium(verdict, rendered, "--window-size=1280,1200")
	f.expectInChromium(verdict+"-narrow-dark", rendered, "--window-size=500,2000", "--blink-settings=preferredColorScheme=0")
}

// checkDocument returns an error unless path serves a status document with this code and verdict.
func (f *Forwarder) checkDocument(path string, wantCode int, verdict string) error {
	f.TB.Helper()

	code, body := f.Get(path)
	if strings.Contains(body, "private") {
		f.TB.Fatalf("%s exposes a payload: %s", path, body)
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
func (f *Forwarder) expectInChromium(name string, patterns []string, args ...string) {
	f.TB.Helper()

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
		"--user-data-dir="+f.TB.TempDir(),
		"--enable-logging=stderr",
		"--virtual-time-budget=3000",
		"--dump-dom",
		"--screenshot="+filepath.Join(*Screenshots, name+".png"),
		f.URL,
	)

	browser := testenv.Run(f.TB, cmp.Or(os.Getenv("CHROMIUM"), "chromium"), args...)
	browser.WaitExit(0, 2*testenv.Timeout)

	// Console output means that a script failed or violated the content security policy.
	if line := regexp.MustCompile(`.*:CONSOLE.*`).FindString(browser.Stderr()); line != "" {
		f.TB.Errorf("%s: %s", name, line)
	}

	visible, _, _ := strings.Cut(browser.Stdout(), `<script type="application/json"`)

	// Each word of a command is an element.
	visible = regexp.MustCompile(`<span>([^<\s]*)</span>`).ReplaceAllString(visible, "$1")

	for _, pattern := range patterns {
		if !regexp.MustCompile(pattern).MatchString(visible) {
			f.TB.Errorf("%s: the page does not match %s", name, pattern)
		}
	}
}

// ExpectGap checks that the metric, status, wait and prune all know of the gap.
func (o *Outbox) ExpectGap(f *Forwarder) {
	o.TB.Helper()

	f.WaitMetric("outbox_cdc_gap_events", GapSize)
	f.WaitMetric("outbox_cdc_missing_events", GapSize)
	if got := o.WaitVerdict("missing", 3); got.GapEvents != GapSize {
		o.TB.Errorf("status reports a gap of %d events, want %d", got.GapEvents, GapSize)
	}
	ExpectError(o.TB, o.Run("wait"), ExitOperator, ".", "outbox-cdc recover")

	o.WaitConfirmed()
	o.ExpectPrune(Pruned{Deleted: len(o.Rows()) - GapSize}, "--dry-run")
}

// ExpectGapClosed checks that the alert has cleared and that the stream holds each row once.
// Recovered events arrive late, so their order is not checked.
func (o *Outbox) ExpectGapClosed(f *Forwarder) {
	o.TB.Helper()

	o.DeliverAll()
	o.WaitVerdict("delivering", 0)
	f.WaitMetric("outbox_cdc_gap_events", 0)
	f.WaitMetric("outbox_cdc_missing_events", 0)

	got := slices.Sorted(slices.Values(testenv.MessageIDs(o.Stored())))
	want := slices.Sorted(slices.Values(o.Rows()))
	if !slices.Equal(got, want) {
		o.TB.Errorf("stream holds %s, want %s", Summary(got), Summary(want))
	}
}

// IncidentReport is the part of the JSON output of status and verify that lists incidents.
type IncidentReport struct {
	Incidents []DamageItem
}

// ExpectIncident checks that status, verify and the metric report exactly these events.
func (o *Outbox) ExpectIncident(f *Forwarder, kind string, ids []string) {
	o.TB.Helper()

	f.WaitMetric(`outbox_cdc_incident_events{kind="`+kind+`"}`, float64(len(ids)))
	o.WaitVerdict("incident", ExitOperator)

	for _, command := range []string{"status", "verify"} {
		got := DocumentOf[IncidentReport](o, ExitOperator, command).Incidents
		if len(got) != 1 || got[0].Kind != kind || !slices.Equal(got[0].EventIDs, ids) {
			o.TB.Fatalf("%s reports the incidents %+v, want %s: %s", command, got, kind, Summary(ids))
		}

		text := o.Run(command)
		text.WaitExit(ExitOperator, testenv.Timeout)

		if !strings.Contains(text.Stdout(), strings.Join(ids, ", ")) {
			o.TB.Errorf("%s does not name the events: %s", command, text.Stdout())
		}
	}
}

// DeadLetterTable is the table of the forwarder's dead letters and held events.
const DeadLetterTable = "outbox_cdc.outbox_dead_letter"

const unresolvedDeadLettersSQL = `
	SELECT coalesce(event_id::text, '')
	FROM outbox_cdc.outbox_dead_letter
	WHERE resolved_at IS NULL AND reason_code <> 'held'
	ORDER BY id`

// ExpectDeadLetters waits until exactly these events are unresolved dead letters.
func (o *Outbox) ExpectDeadLetters(ids ...string) {
	o.TB.Helper()

	testenv.Eventually(o.TB, 2*testenv.Timeout, func() error {
		if got := o.Query(unresolvedDeadLettersSQL); !slices.Equal(got, ids) {
			return fmt.Errorf("dead letters of %q, want %q", got, ids)
		}
		return nil
	})
}

// DeadLetters is the JSON output of dead-letter list.
type DeadLetters struct {
	DeadLetters []struct {
		ID         int
		EventID    string `json:"event_id"`
		ReasonCode string `json:"reason_code"`
		Held       int
	} `json:"dead_letters"`
	Open int
}

// ExpectListedDeadLetters checks that dead-letter list reports exactly these events, with reasons.
func (o *Outbox) ExpectListedDeadLetters(want ...string) {
	o.TB.Helper()

	list := DocumentOf[DeadLetters](o, ExitOK, "dead-letter", "list")

	var got []string
	for _, deadLetter := range list.DeadLetters {
		got = append(got, deadLetter.EventID)
		if deadLetter.ReasonCode == "" {
			o.TB.Errorf("dead letter %d has no reason code", deadLetter.ID)
		}
	}

	if list.Open != len(want) || !slices.Equal(got, want) {
		o.TB.Fatalf("dead-letter list: %+v, want %v", list, want)
	}
}

// waitTimeout replaces the default of wait --timeout, which is too short for a large backlog while other tests are running.
const waitTimeout = 4 * testenv.Timeout

// DeliverAll waits until everything committed so far is delivered.
func (o *Outbox) DeliverAll() {
	o.TB.Helper()
	o.Run("wait", "--timeout", waitTimeout.String()).WaitExit(0, waitTimeout+testenv.Timeout)
}

// DeliverAllButLost waits until only the lost events of an open incident are undelivered.
func (o *Outbox) DeliverAllButLost() {
	o.TB.Helper()
	ExpectError(o.TB, o.Run("wait"), ExitOperator, "lost", "^(hint: )?outbox-cdc accept")
}

// DeliverAllButDeadLetters waits until only dead letters and the events that they hold are undelivered.
func (o *Outbox) DeliverAllButDeadLetters() {
	o.TB.Helper()

	p := o.Run("wait", "--timeout", waitTimeout.String())
	p.WaitExit(ExitOperator, waitTimeout+testenv.Timeout)
	ExpectContains(o.TB, p.Stderr(), "dead-letter retry")
}

// RejectDeadLetters makes a leader fail at an event with a wrong subject, which no check can foresee.
func (o *Outbox) RejectDeadLetters() (undo func()) {
	o.TB.Helper()
	o.Exec("ALTER TABLE " + DeadLetterTable + " ADD CONSTRAINT obstacle CHECK (reason_code NOT LIKE 'subject%')")

	return func() { o.Exec("ALTER TABLE " + DeadLetterTable + " DROP CONSTRAINT obstacle") }
}

// Verification is the JSON output of verify.
type Verification struct {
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

// ShownEvent is an event in the JSON output of show.
type ShownEvent struct {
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

func (o *Outbox) show(args ...string) []ShownEvent {
	o.TB.Helper()

	return DocumentOf[struct{ Events []ShownEvent }](o, ExitOK, append([]string{"show"}, args...)...).Events
}

// ExpectStates runs show, checks the states of the events that it lists, and returns those events.
func (o *Outbox) ExpectStates(want []string, args ...string) []ShownEvent {
	o.TB.Helper()

	events := o.show(args...)

	var got []string
	for _, event := range events {
		got = append(got, event.State)
	}

	if !slices.Equal(got, want) {
		o.TB.Fatalf("show %s: the states are %q, want %q", args, got, want)
	}

	return events
}

// ExpectAcceptedBy checks that show attributes an event to the role of the test.
func (o *Outbox) ExpectAcceptedBy(id string) {
	o.TB.Helper()

	event := o.ExpectStates([]string{"skipped"}, id)[0]
	if role := o.Value("SELECT session_user::text"); event.AcceptedBy != role || event.AcceptedAt == "" {
		o.TB.Errorf("got %+v, want it accepted by %s", event, role)
	}
}

// Findings runs setup or check, which must succeed, and returns the findings by code.
func (o *Outbox) Findings(args ...string) map[string]rules.Finding {
	o.TB.Helper()
	p := o.Run(append(args, "--json")...)
	p.WaitExit(0, testenv.Timeout)

	var report struct {
		Findings rules.Findings `json:"findings"`
	}
	if err := json.Unmarshal([]byte(p.Stdout()), &report); err != nil {
		o.TB.Fatal(err)
	}

	byCode := map[string]rules.Finding{}
	for _, finding := range report.Findings {
		byCode[string(finding.Code)] = finding
	}
	return byCode
}

// ExpectWarning checks that the findings have a warning with this code, whose fix ends with the suffix.
func ExpectWarning(t *testing.T, findings map[string]rules.Finding, code, fixSuffix string) {
	t.Helper()
	if got := findings[code]; got.Level != rules.LevelWarn || !strings.HasSuffix(got.Fix, fixSuffix) {
		t.Errorf("no warning %s with a fix ending in %q in %v", code, fixSuffix, findings)
	}
}

// ExpectUndamaged waits for delivery, and checks that neither verify nor status reports a problem.
func (o *Outbox) ExpectUndamaged() {
	o.TB.Helper()

	o.DeliverAll()
	o.Succeed("verify")
	o.WaitVerdict("delivering", ExitOK)
}
