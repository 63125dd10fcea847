package archtest

import (
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const (
	troubleshootingPage = "docs/TROUBLESHOOTING.md"
	alertRulesFile      = "deploy/prometheus/outbox-cdc.rules.yml"
)

var (
	markdownHeading = regexp.MustCompile(`(?m)^#+ (.+)$`)
	notInAnchor     = regexp.MustCompile(`[^\w -]`)

	// entryShape matches the three parts of an entry. The last names a role of docs/PRODUCTION.md.
	entryShape = regexp.MustCompile(`(?s)^\n\*\*What you see\.\*\* .+` +
		`\n\*\*Is anything lost\?\*\* .+` +
		`\n\*\*What to do\*\*, as the (forwarder|owner|consumer|NATS administrator|PostgreSQL administrator)`)
)

func TestTroubleshootingEntriesHaveOneShape(t *testing.T) {
	for title, text := range readEntries(t) {
		if !entryShape.MatchString(text) {
			t.Errorf("%q does not say what you see, whether anything is lost, and what to do as which role", title)
		}
	}
}

// A test that opens a runbook fails unless it runs all of its blocks.
func TestTroubleshootingCommandsAreRunByATest(t *testing.T) {
	commandBlock := regexp.MustCompile("```(sh|sql|nats-conf)\n")

	var tests strings.Builder
	for name, text := range readTextFiles(t) {
		if path.Dir(name) == "internal/test/e2e" {
			tests.WriteString(text)
		}
	}

	for title, text := range readEntries(t) {
		if commandBlock.MatchString(text) && !strings.Contains(tests.String(), `runbook("TROUBLESHOOTING", "`+title+`")`) {
			t.Errorf("no test runs the commands of %q", title)
		}
	}
}

func TestEveryVerdictLeadsToAnEntry(t *testing.T) {
	verdicts := slices.Concat(findCodes(t, "internal/status/diagnose.go", declaredCode), stateVerdicts, findErrorCodes(t))

	for _, verdict := range verdicts {
		findEntry(t, "Verdicts", verdict)
	}
}

func TestEveryAlertLeadsToAnEntry(t *testing.T) {
	rules := strings.Split(readPage(t, alertRulesFile), "- alert: ")[1:]
	if len(rules) == 0 {
		t.Fatalf("found no alert in %s", alertRulesFile)
	}

	for _, rule := range rules {
		alert, _, _ := strings.Cut(rule, "\n")
		link := troubleshootingPage + "#" + findEntry(t, "An alert has fired", alert)

		if !regexp.MustCompile(`runbook_url: https://\S+/` + link + "\n").MatchString(rule) {
			t.Errorf("the runbook_url of %s does not lead to %s", alert, link)
		}
	}
}

func TestLinksToSectionsResolve(t *testing.T) {
	linkInPage := regexp.MustCompile(`\]\(([\w./]+\.md)?#([\w-]+)\)`)
	linkInCode := regexp.MustCompile(`(docs/\w+\.md)#([\w-]+)`)

	files := readTextFiles(t)

	for name, text := range files {
		pattern := linkInCode
		dir := "."

		if path.Ext(name) == ".md" {
			pattern = linkInPage
			dir = path.Dir(name)
		}

		for _, link := range pattern.FindAllStringSubmatch(text, -1) {
			page := name
			if link[1] != "" {
				page = path.Join(dir, link[1])
			}

			isTarget := func(heading []string) bool { return headingAnchor(heading[1]) == link[2] }
			if !slices.ContainsFunc(markdownHeading.FindAllStringSubmatch(files[page], -1), isTarget) {
				t.Errorf("%s links to %s#%s, which does not exist", name, page, link[2])
			}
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

// findEntry returns the anchor of the entry to which the table of a section leads for a name. The test
// fails if there is none.
func findEntry(t *testing.T, section, name string) string {
	t.Helper()

	_, table, _ := strings.Cut(readPage(t, troubleshootingPage), "\n## "+section+"\n")
	table, _, _ = strings.Cut(table, "\n##")
	row := regexp.MustCompile("(?m)^\\|.*`" + name + "`.*").FindString(table)

	for title := range readEntries(t) {
		if anchor := headingAnchor(title); strings.Contains(row, "(#"+anchor+")") {
			return anchor
		}
	}

	t.Errorf("%q in %s does not lead from %s to an entry", section, troubleshootingPage, name)

	return ""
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

// headingAnchor returns the fragment that GitHub gives a heading.
func headingAnchor(title string) string {
	return strings.ReplaceAll(notInAnchor.ReplaceAllString(strings.ToLower(title), ""), " ", "-")
}
