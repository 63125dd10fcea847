package archtest

import (
	"io/fs"
	"os"
	"regexp"
	"strings"
	"testing"
)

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

	names := regexp.MustCompile(`\bTest[A-Z]\w*`).FindAllString(string(page), -1)
	if len(names) == 0 {
		t.Fatal("docs/design/testing.md names no tests")
	}
	for _, name := range names {
		if !strings.Contains(sources.String(), "\nfunc "+name+"(") {
			t.Errorf("docs/design/testing.md names %s, which does not exist", name)
		}
	}
}
