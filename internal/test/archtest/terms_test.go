package archtest

import (
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// standardTerms maps a pattern to what the PostgreSQL, NATS and Go manuals write instead.
var standardTerms = map[string]string{
	`(is|are|was|were|stays) away`:    "unreachable",
	`(nats|postgres)-away`:            "unreachable",
	`rights`:                          "privileges",
	`folders?`:                        "directory",
	`beside`:                          "alongside",
	`a person`:                        "an operator",
	`nobody|somebody`:                 "the name of the actor",
	`by itself`:                       "automatically",
	`may pass`:                        "transient",
	`lacks`:                           "is missing",
	`brings`:                          "delivers",
	`(?-i:promise[sd]?)`:              "guarantee",
	`(events|rows|messages) a second`: "per second",
	`last word`:                       "final acknowledgement",
	`without a word`:                  "silently",
	`for ever`:                        "forever",
	`judge[sd]?`:                      "check",
	`(un)?accounted`:                  "settled",
	`doubtful`:                        "in doubt",
	`namesake`:                        "shadowing table",
	`unfit`:                           "not ready",
	`live page`:                       "status page",
	`(?-i:\w*[a-z]Every)`:             "a name that ends in Interval",
}

var textExtensions = []string{".go", ".md", ".sql", ".js", ".html", ".yml", ".yaml", ".service", ".golden", ".txt"}

// exemptPaths matches hidden, generated and third-party files, and this one.
var exemptPaths = regexp.MustCompile(`^\.|^dist/|/uplot\.js$|/terms_test\.go$`)

// unconvertedPaths matches the files that do not use the standard terms yet.
var unconvertedPaths = regexp.MustCompile(`\.md$|^internal/test/(e2e|testenv|bench)/`)

func TestRepositoryUsesStandardTerms(t *testing.T) {
	files := readTextFiles(t)

	for pattern, standard := range standardTerms {
		avoided := regexp.MustCompile(`(?i)\b(` + pattern + `)\b`)

		for name, text := range files {
			for _, match := range avoided.FindAllStringIndex(text, -1) {
				line := 1 + strings.Count(text[:match[0]], "\n")
				t.Errorf("%s:%d: instead of %q, use: %s", name, line, text[match[0]:match[1]], standard)
			}
		}
	}
}

// readTextFiles returns the contents of the files to check, by path.
func readTextFiles(t *testing.T) map[string]string {
	t.Helper()

	root := os.DirFS("../../..")
	files := map[string]string{}

	err := fs.WalkDir(root, ".", func(name string, _ fs.DirEntry, err error) error {
		if err != nil || !slices.Contains(textExtensions, path.Ext(name)) {
			return err
		}
		if exemptPaths.MatchString(name) || unconvertedPaths.MatchString(name) {
			return nil
		}

		text, err := fs.ReadFile(root, name)
		files[name] = string(text)

		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	return files
}
