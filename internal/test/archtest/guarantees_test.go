package archtest

import (
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const testingPage = "docs/design/testing.md"

var testName = regexp.MustCompile(`\bTest[A-Z]\w*`)

func TestMakeTestCoversEachGuarantee(t *testing.T) {
	const guarantees = 7

	_, table, _ := strings.Cut(readSection(t, testingPage, "The standard setup"), "|---|\n")

	rows := strings.Split(strings.TrimSpace(table), "\n")
	if len(rows) != guarantees {
		t.Fatalf("%s lists %d guarantees for the standard setup, want %d", testingPage, len(rows), guarantees)
	}

	essential := findEssentialTests(t)

	for _, row := range rows {
		isCovered := slices.ContainsFunc(testName.FindAllString(row, -1), func(name string) bool { return essential[name] })
		if !isCovered {
			t.Errorf("this row names no test that exists, is not slow, and has no build tag: %s", row)
		}
	}
}

// findEssentialTests returns the names of the tests that make test runs.
func findEssentialTests(t *testing.T) map[string]bool {
	t.Helper()

	essential := map[string]bool{}

	for file, text := range readTextFiles(t) {
		if !strings.HasSuffix(file, "_test.go") || strings.Contains("\n"+text, "\n//go:build ") {
			continue
		}

		for _, function := range strings.Split(text, "\nfunc ")[1:] {
			name, body, _ := strings.Cut(function, "(")
			essential[name] = !strings.Contains(body, "testenv.Slow(") && !strings.Contains(body, "t.Skip(")
		}
	}

	return essential
}

func TestWorkflowRunsTheDocumentedSeeds(t *testing.T) {
	claim := `(?s)CI\s+always\s+uses\s+the\s+same\s+seeds.*?([\d,]+)\s+for\s+the\s+`

	for target, method := range map[string]string{"sim": "simulator", "soak-operations": "random"} {
		documented := strings.ReplaceAll(find(t, testingPage, claim+method), ",", "")

		if seeds := find(t, ".github/workflows/ci.yml", `- `+target+` SEEDS=(\d+) FIRST_SEED=1\n`); seeds != documented {
			t.Errorf("the workflow runs make %s with %s seeds, but %s says %s", target, seeds, testingPage, documented)
		}
	}
}

func TestFailuresNameTestsThatExist(t *testing.T) {
	root := os.DirFS("../../..")

	var sources strings.Builder
	err := fs.WalkDir(root, ".", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, "_test.go") {
			return err
		}

		source, err := fs.ReadFile(root, path)
		sources.Write(source)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	page, err := fs.ReadFile(root, "docs/design/testing.md")
	if err != nil {
		t.Fatal(err)
	}

	names := testName.FindAllString(string(page), -1)
	if len(names) == 0 {
		t.Fatal("docs/design/testing.md names no tests")
	}
	for _, name := range names {
		if !strings.Contains(sources.String(), "\nfunc "+name+"(") {
			t.Errorf("docs/design/testing.md names %s, which does not exist", name)
		}
	}
}
