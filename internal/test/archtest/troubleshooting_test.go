package archtest

import (
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const (
	troubleshootingPage = "docs/guides/troubleshooting.md"
	alertsPage          = "docs/reference/metrics-and-logs.md"
	alertRulesFile      = "deploy/prometheus/outbox-cdc.rules.yml"
)

// entryShape matches the three parts of an entry.
var entryShape = regexp.MustCompile(`(?s)^\n\*\*What you see\.\*\* .+` +
	`\n\*\*Is anything lost\?\*\* .+` +
	`\n\*\*What to do\.\*\*`)

func TestTroubleshootingEntriesHaveOneShape(t *testing.T) {
	for title, text := range readEntries(t) {
		if !entryShape.MatchString(text) {
			t.Errorf("%q does not say what you see, whether anything is lost, and what to do", title)
		}
	}
}

// A test that opens a runbook fails unless it runs all of its blocks.
func TestTroubleshootingCommandsAreRunByATest(t *testing.T) {
	commandBlock := regexp.MustCompile("```(sh|sql|nats-conf)\n")

	var tests strings.Builder
	for name, text := range readTextFiles(t) {
		if strings.HasPrefix(name, "internal/test/e2e/") {
			tests.WriteString(text)
		}
	}

	for title, text := range readEntries(t) {
		if commandBlock.MatchString(text) && !strings.Contains(tests.String(), `Runbook("guides/troubleshooting", "`+title+`")`) {
			t.Errorf("no test runs the commands of %q", title)
		}
	}
}

func TestEveryVerdictLeadsToAnEntry(t *testing.T) {
	// These verdicts need no action.
	healthy := []string{"delivering", "standby"}

	verdicts := slices.Concat(findCodes(t, "internal/status/diagnose.go", declaredCode), stateVerdicts, findErrorCodes(t))
	setupErrors := readSection(t, codesPage, "Setup errors")
	warnings := readSection(t, codesPage, "Warnings")

	for _, verdict := range verdicts {
		// The text above these two tables says what to do for all of their codes.
		isExplained := strings.Contains(setupErrors+warnings, "| `"+verdict+"` |")

		if !isExplained && !slices.Contains(healthy, verdict) {
			findEntry(t, codesPage, "Verdicts and errors", verdict)
		}
	}
}

func TestEveryAlertLeadsToAnEntry(t *testing.T) {
	rules := strings.Split(readPage(t, alertRulesFile), "- alert: ")[1:]
	if len(rules) == 0 {
		t.Fatalf("found no alert in %s", alertRulesFile)
	}

	for _, rule := range rules {
		alert, _, _ := strings.Cut(rule, "\n")
		link := troubleshootingPage + "#" + findEntry(t, alertsPage, "Alerts", alert)

		if !regexp.MustCompile(`runbook_url: https://\S+/` + link + "\n").MatchString(rule) {
			t.Errorf("the runbook_url of %s does not lead to %s", alert, link)
		}
	}
}

// findErrorCodes returns the stable codes that can become a verdict. Any error can, so it leaves out only
// the codes that are used for nothing but warnings.
func findErrorCodes(t *testing.T) (codes []string) {
	t.Helper()

	declaration := regexp.MustCompile(`(Code\w+) +Code = "([^"]+)"`)

	var source strings.Builder
	for name, text := range readTextFiles(t) {
		if path.Ext(name) == ".go" && !strings.HasSuffix(name, "_test.go") {
			source.WriteString(text)
		}
	}

	for _, match := range declaration.FindAllStringSubmatch(readPage(t, "internal/fault/code.go"), -1) {
		name := "fault." + match[1]

		if strings.Count(source.String(), name) > strings.Count(source.String(), "Warn("+name) {
			codes = append(codes, match[2])
		}
	}

	if len(codes) == 0 {
		t.Fatal("found no error code")
	}

	return codes
}

// findEntry returns the anchor of the entry to which the table in a section of a page leads for a name.
// The test fails if there is none.
func findEntry(t *testing.T, page, section, name string) string {
	t.Helper()

	row := regexp.MustCompile("(?m)^\\|[^|]*`" + name + "`.*").FindString(readSection(t, page, section))

	for title := range readEntries(t) {
		if anchor := headingAnchor(title); strings.Contains(row, "troubleshooting.md#"+anchor+")") {
			return anchor
		}
	}

	t.Errorf("%q in %s does not lead from %s to an entry", section, page, name)

	return ""
}

func readSection(t *testing.T, page, title string) string {
	t.Helper()

	_, section, _ := strings.Cut(readPage(t, page), "\n## "+title+"\n")
	section, _, _ = strings.Cut(section, "\n## ")

	return section
}

// readEntries returns the text of each entry, by title.
func readEntries(t *testing.T) map[string]string {
	t.Helper()

	entries := map[string]string{}

	for _, entry := range strings.Split(readPage(t, troubleshootingPage), "\n### ")[1:] {
		title, text, _ := strings.Cut(entry, "\n")
		entries[title], _, _ = strings.Cut(text, "\n## ")
	}

	return entries
}
