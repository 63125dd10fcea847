package archtest

import (
	"regexp"
	"strings"
	"testing"
)

const slowMarker = "//test:slow"

var (
	// testFunction captures the line above a test, and the test's name.
	testFunction = regexp.MustCompile(`(?m)^(.*)\nfunc (Test\w+)\(`)

	// attemptedMarker also matches a marker that is misspelled or indented.
	attemptedMarker = regexp.MustCompile(`(?m)^\s*// ?test:`)
)

// The Makefile would silently ignore any other marker.
func TestSlowMarkersAreDirectlyAboveTests(t *testing.T) {
	for file, text := range readTextFiles(t) {
		if !strings.HasSuffix(file, "_test.go") {
			continue
		}

		effective := strings.Count(text, "\n"+slowMarker+"\nfunc Test")
		if len(attemptedMarker.FindAllString(text, -1)) != effective {
			t.Errorf("%s: a marker must be exactly %s, on the line above a test function", file, slowMarker)
		}
	}
}

// The Makefile selects tests by name in all packages at once, so a marker would also take a test of
// the same name in another package out of make test.
func TestNoNameIsBothSlowAndUnmarked(t *testing.T) {
	slowIn := map[string]string{}
	unmarkedIn := map[string]string{}

	for file, text := range readTextFiles(t) {
		if !strings.HasSuffix(file, "_test.go") {
			continue
		}

		for _, match := range testFunction.FindAllStringSubmatch(text, -1) {
			lineAbove, name := match[1], match[2]
			if lineAbove == slowMarker {
				slowIn[name] = file
			} else {
				unmarkedIn[name] = file
			}
		}
	}

	for name, file := range slowIn {
		if other, found := unmarkedIn[name]; found {
			t.Errorf("%s is slow in %s but not in %s; rename one of them", name, file, other)
		}
	}
}
