package archtest

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"testing"
)

const maxReadmeBytes = 10_000

var goProgram = regexp.MustCompile("(?s)```go\n(package main\n.*?)```")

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
	blocks := goProgram.FindAllStringSubmatch(readPage(t, "docs/guides/deploy.md"), -1)
	if len(blocks) == 0 {
		t.Fatal("docs/guides/deploy.md has no Go program")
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
