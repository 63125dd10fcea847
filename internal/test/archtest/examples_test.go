package archtest

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// Without Subjects, a consumer receives the whole stream, and a Mux makes a dead letter of every other event type.
func TestExampleConsumersSelectTheirSubjects(t *testing.T) {
	t.Parallel()

	for _, name := range []string{"inbox/doc.go", "inbox/example_test.go", "examples/billing/main.go"} {
		text := readPage(t, name)

		if strings.Count(text, "Subjects: []string{") != strings.Count(text, "inbox.New(") {
			t.Errorf("%s creates a consumer without Config.Subjects", name)
		}
	}
}

// Closing a pool waits for its connections, and after inbox.ErrHandlerStuck, one of them never comes back.
func TestExampleConsumersExitWithoutClosingTheirPool(t *testing.T) {
	t.Parallel()

	for _, pattern := range []string{"examples/*/*.go", "examples/shop/*/*.go", "inbox/example_test.go", "inbox/doc.go", "docs/guides/*.md"} {
		paths, err := filepath.Glob(filepath.Join("..", "..", "..", pattern))
		if err != nil || len(paths) == 0 {
			t.Fatalf("found no file for %s: %v", pattern, err)
		}

		for _, path := range paths {
			content, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}

			text := string(content)
			if strings.Contains(text, "inbox.New(") && strings.Contains(text, "defer pool.Close()") {
				t.Errorf("%s defers pool.Close, which hangs after inbox.ErrHandlerStuck", path)
			}
		}
	}
}
