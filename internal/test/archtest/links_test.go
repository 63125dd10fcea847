package archtest

import (
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	// linkInPage captures the path and the anchor of a Markdown link that has no scheme. Either may be empty.
	linkInPage = regexp.MustCompile(`\]\(([^:#)]*)#?([^:)]*)\)`)

	// linkInCode captures the same for a page that a hint, a comment or an alert names.
	linkInCode = regexp.MustCompile(`\b(docs/[\w/-]+\.md)#?([\w-]*)`)

	markdownHeading = regexp.MustCompile(`(?m)^#+ (.+)$`)
	notInAnchor     = regexp.MustCompile(`[^\w -]`)
)

func TestEveryLinkResolves(t *testing.T) {
	const dashboard = "deploy/grafana/outbox-cdc.json"

	files := readTextFiles(t)
	files[dashboard] = readPage(t, dashboard)

	for name, text := range files {
		pattern := linkInCode
		dir := "."

		if path.Ext(name) == ".md" {
			pattern = linkInPage
			dir = path.Dir(name)
		}

		for _, link := range pattern.FindAllStringSubmatch(text, -1) {
			target := name
			if link[1] != "" {
				target = path.Join(dir, link[1])
			}

			if _, err := os.Stat(path.Join("../../..", target)); err != nil {
				t.Errorf("%s links to %s, which does not exist", name, target)
			} else if anchor := link[2]; anchor != "" && !hasAnchor(files[target], anchor) {
				t.Errorf("%s links to %s#%s, which does not exist", name, target, anchor)
			}
		}
	}
}

func TestIndexLinksToEveryPage(t *testing.T) {
	const indexPage = "docs/README.md"

	index := readPage(t, indexPage)

	for _, page := range documentationPages(t) {
		if page != indexPage && !strings.Contains(index, "("+strings.TrimPrefix(page, "docs/")+")") {
			t.Errorf("%s does not link to %s", indexPage, page)
		}
	}
}

// documentationPages returns the paths of all pages in docs and its subdirectories.
func documentationPages(t *testing.T) (pages []string) {
	t.Helper()

	for name := range readTextFiles(t) {
		if strings.HasPrefix(name, "docs/") && path.Ext(name) == ".md" {
			pages = append(pages, name)
		}
	}

	if len(pages) == 0 {
		t.Fatal("found no pages in docs")
	}

	return pages
}

func hasAnchor(page, anchor string) bool {
	return slices.ContainsFunc(markdownHeading.FindAllStringSubmatch(page, -1), func(heading []string) bool {
		return headingAnchor(heading[1]) == anchor
	})
}

// headingAnchor returns the fragment that GitHub gives a heading.
func headingAnchor(title string) string {
	return strings.ReplaceAll(notInAnchor.ReplaceAllString(strings.ToLower(title), ""), " ", "-")
}
