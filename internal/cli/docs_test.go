package cli_test

import (
	"bytes"
	"cmp"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/outbox-cdc/outbox-cdc/internal/test/testenv"
)

var update = flag.Bool("update", false, "write docs/reference/cli.md")

const (
	flagsPage       = "../../docs/reference/cli.md"
	flagsPageHeader = "# Commands and flags\n\nThis is the output of `--help` for every command. `make golden` generates it.\n" +
		"The [common flags](#common-flags) are listed once, at the end.\n"

	commonFlagsHeading = "\nCommon flags:\n"
	commonFlagsNotes   = "These flags are only allowed on the command line: `--yes`, `--accept`, `--update`, `--dry-run`, `--all`, `--number`,\n" +
		"`--event-id`, `--aggregate`, `--since`, `--until` and `--limit`. A key of the `--config` file has the name of its flag.\n" +
		"The key `rate` is that of `start`, not of `drill`. Durations accept days: `7d`, `1d12h`.\n"
)

var (
	commandList    = regexp.MustCompile(`(?m)^(?:Commands|\w+ commands):\n((?:  .*\n)+)`)
	listedCommand  = regexp.MustCompile(`(?m)^  ([a-z-]+) +`)
	codeSample     = regexp.MustCompile("(?s)```.*?```|`[^`\n]+`")
	commandLine    = regexp.MustCompile(`outbox-cdc ([a-z-][^#|&;)"\n` + "`" + `]*)`)
	flagName       = regexp.MustCompile("--[a-z][a-z-]+")
	standaloneFlag = regexp.MustCompile("(?m)^`(--[a-z][a-z-]+)")
	hintLiteral    = regexp.MustCompile(`"outbox-cdc [^"]+"`)
)

func TestGoldenFlagsPageIsTheHelp(t *testing.T) {
	t.Parallel()

	var commonFlags string

	page := bytes.NewBufferString(flagsPageHeader)
	walkHelp(t, "", func(command, help string) {
		help, common, _ := strings.Cut(help, commonFlagsHeading)
		commonFlags = cmp.Or(commonFlags, common)

		heading := strings.TrimSpace("outbox-cdc " + command)
		fmt.Fprintf(page, "\n## %s\n\n```\n%s\n```\n", heading, strings.TrimSpace(help))
	})

	fmt.Fprintf(page, "\n## Common flags\n\n```\n%s```\n\n%s", commonFlags, commonFlagsNotes)

	if *update {
		must(t, os.WriteFile(flagsPage, page.Bytes(), 0o600))
	}

	if readFile(t, flagsPage) != page.String() {
		t.Error("docs/reference/cli.md differs from --help: run make golden")
	}
}

func TestDocumentationNamesOnlyWhatExists(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	reference := readFile(t, flagsPage)
	index := newHelpIndex(reference)

	for _, page := range documentationPages(t) {
		if page == flagsPage {
			continue
		}

		samples := strings.Join(codeSample.FindAllString(readFile(t, page), -1), "\n")
		index.checkCommandLines(t, page, samples)

		for _, name := range submatches(standaloneFlag, samples) {
			if !strings.Contains(reference, name) {
				t.Errorf("%s mentions the unknown flag %s", page, name)
			}
		}
	}
}

func TestHintsNameOnlyWhatExists(t *testing.T) {
	testenv.Slow(t)
	t.Parallel()

	index := newHelpIndex(readFile(t, flagsPage))

	for _, source := range glob(t, "../../*/*.go", "../../internal/*/*.go", "../../internal/*/*/*.go") {
		if strings.HasSuffix(source, "_test.go") {
			continue
		}

		for _, hint := range hintLiteral.FindAllString(readFile(t, source), -1) {
			index.checkCommandLines(t, source, hint)
		}
	}
}

// helpIndex maps a command, such as "outbox-cdc slot drop", to its help.
type helpIndex map[string]string

func newHelpIndex(page string) helpIndex {
	index := helpIndex{}

	for section := range strings.SplitSeq(page, "\n## ") {
		command, help, _ := strings.Cut(section, "\n")
		index[command] = help
	}

	return index
}

// checkCommandLines reports the unknown commands and flags in text.
func (index helpIndex) checkCommandLines(t *testing.T, file, text string) {
	t.Helper()

	// An account and a Deployment have the name of the program too.
	text = strings.NewReplacer("sudo -u outbox-cdc", "", "deployment/outbox-cdc", "").Replace(text)

	for _, arguments := range submatches(commandLine, text) {
		command := "outbox-cdc"

		for word := range strings.FieldsSeq(arguments) {
			if subcommand := command + " " + word; index[subcommand] != "" {
				command = subcommand
			} else if !index.accepts(command, word) {
				t.Errorf("%s: %s has no %s", file, command, word)
			}
		}
	}
}

func (index helpIndex) accepts(command, word string) bool {
	name := flagName.FindString(word)
	if name == "" {
		// The word is a value or an ID, which a group does not take.
		return len(listedCommands(index[command])) == 0
	}

	known := flagName.FindAllString(index[command]+index["outbox-cdc"]+index["Common flags"], -1)

	return slices.Contains(known, name) || slices.Contains(definitionFlags, name)
}

// walkHelp calls visit with the help of a command, and then of each of its subcommands.
func walkHelp(t *testing.T, command string, visit func(command, help string)) {
	t.Helper()

	help, _ := environment{}.run(t, 0, strings.Fields(command+" --help")...)
	visit(command, help)

	for _, subcommand := range listedCommands(help) {
		walkHelp(t, strings.TrimSpace(command+" "+subcommand), visit)
	}
}

func listedCommands(help string) []string {
	list := strings.Join(submatches(commandList, help), "")

	return submatches(listedCommand, list)
}

// submatches returns the first group of every match.
func submatches(pattern *regexp.Regexp, text string) []string {
	var groups []string
	for _, match := range pattern.FindAllStringSubmatch(text, -1) {
		groups = append(groups, match[1])
	}

	return groups
}

func documentationPages(t *testing.T) []string {
	t.Helper()

	return glob(t, "../../*.md", "../../docs/*.md", "../../docs/*/*.md", "../../examples/*.md")
}

func glob(t *testing.T, patterns ...string) []string {
	t.Helper()

	var files []string
	for _, pattern := range patterns {
		matches, err := filepath.Glob(pattern)
		must(t, err)

		if len(matches) == 0 {
			t.Fatalf("no file matches %s", pattern)
		}

		files = append(files, matches...)
	}

	return files
}

func readFile(t *testing.T, path string) string {
	t.Helper()

	content, err := os.ReadFile(path)
	must(t, err)

	return string(content)
}
