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

// standardTerms maps a phrase to what the PostgreSQL, NATS and Go manuals write instead.
var standardTerms = map[string]string{
	"is away":         "unreachable",
	"are away":        "unreachable",
	"was away":        "unreachable",
	"nats-away":       "unreachable",
	"postgres-away":   "unreachable",
	"rights":          "privileges",
	"folder":          "directory",
	"folders":         "directories",
	"beside":          "alongside",
	"a person":        "an operator",
	"nobody":          "the name of the actor",
	"somebody":        "the name of the actor",
	"by itself":       "automatically",
	"may pass":        "transient",
	"lacks":           "is missing",
	"brings":          "delivers",
	"promises":        "guarantee",
	"the promise":     "guarantee",
	"events a second": "per second",
	"rows a second":   "per second",
	"last word":       "final acknowledgement",
	"without a word":  "silently",
	"for ever":        "forever",
	"judge":           "check",
	"judges":          "checks",
	"owe":             "queue",
	"owed":            "queued",
	"owes":            "has queued",
	"owing":           "queued",
	"debt":            "queue length",
	"unplace":         "unschedule",
	"settled":         "accounted for",
	"unsettled":       "not accounted for",
	"excuse":          "explain",
	"excused":         "may be absent",
	"prover":          "eligibility",
	"doubtful":        "in doubt",
	"namesake":        "shadowing table",
	"unfit":           "not ready",
	"live page":       "status page",
}

var textExtensions = []string{".go", ".md", ".sql", ".js", ".py", ".html", ".css", ".yml", ".yaml", ".service", ".golden", ".txt"}

// exemptPaths matches hidden, generated and third-party files, and this one.
var exemptPaths = regexp.MustCompile(`(^|/)\.|^dist/|/node_modules/|/uplot\.js$|/terms_test\.go$`)

func TestRepositoryUsesStandardTerms(t *testing.T) {
	for name, text := range readTextFiles(t) {
		text = strings.ToLower(text)

		for phrase, standard := range standardTerms {
			if containsPhrase(text, phrase) {
				t.Errorf("%s: instead of %q, use: %s", name, phrase, standard)
			}
		}
	}
}

// containsPhrase reports whether text contains the phrase as whole words.
func containsPhrase(text, phrase string) bool {
	// Running every regular expression on every file would take seconds.
	if !strings.Contains(text, phrase) {
		return false
	}

	return regexp.MustCompile(`\b` + phrase + `\b`).MatchString(text)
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
		if exemptPaths.MatchString(name) {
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
