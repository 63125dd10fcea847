package archtest

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

const maxReadmeBytes = 10_000

var (
	goProgram = regexp.MustCompile("(?s)```go\n(package main\n.*?)```")

	// relativeLink captures the path of a Markdown link that has no scheme.
	relativeLink = regexp.MustCompile(`\]\(([^:#)]+)[#)]`)
)

func readReadme(t *testing.T) string {
	t.Helper()

	return readPage(t, "README.md")
}

func readPage(t *testing.T, name string) string {
	t.Helper()

	text, err := os.ReadFile(filepath.Join("../../..", name))
	if err != nil {
		t.Fatal(err)
	}

	return string(text)
}

func TestReadmeIsShort(t *testing.T) {
	if size := len(readReadme(t)); size >= maxReadmeBytes {
		t.Errorf("README.md has %d bytes, want fewer than %d; move details to docs", size, maxReadmeBytes)
	}
}

func TestEmbeddingGuideHasACompleteGoProgram(t *testing.T) {
	blocks := goProgram.FindAllStringSubmatch(readPage(t, "docs/EMBEDDING.md"), -1)
	if len(blocks) == 0 {
		t.Fatal("docs/EMBEDDING.md has no Go program")
	}

	for i, block := range blocks {
		filename := filepath.Join(t.TempDir(), "main.go")
		if err := os.WriteFile(filename, []byte(block[1]), 0o600); err != nil {
			t.Fatal(err)
		}

		// Unlike go build, this compiles the program without taking the time to link it.
		output, err := exec.CommandContext(t.Context(), "go", "list", "-export", filename).CombinedOutput()
		if err != nil {
			t.Errorf("Go code block %d does not compile: %v\n%s", i+1, err, output)
		}
	}
}

func TestReadmeLinksToFilesThatExist(t *testing.T) {
	for _, link := range relativeLink.FindAllStringSubmatch(readReadme(t), -1) {
		if _, err := os.Stat(filepath.Join("../../..", link[1])); err != nil {
			t.Errorf("README.md has a broken link: %v", err)
		}
	}
}

func TestIndexLinksToEveryPage(t *testing.T) {
	pages, err := filepath.Glob("../../../docs/*.md")
	if err != nil || len(pages) == 0 {
		t.Fatalf("found no pages in docs: %v", err)
	}

	index := readPage(t, "docs/README.md")
	for _, page := range pages {
		if link := filepath.Base(page); link != "README.md" && !strings.Contains(index, "("+link+")") {
			t.Errorf("docs/README.md does not link to %s", link)
		}
	}
}
