package archtest

import (
	"go/scanner"
	"go/token"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

var (
	// internalWord matches the terms of docs/design/architecture.md that a user does not have to learn.
	internalWord = regexp.MustCompile(`(?i)\b(interruptions?|ledgers?|audit(s|ed)?|continuity|` +
		`refill\w*|high-water|fast-forward\w*|poison\w*|(this|last|next|new|one|forwarder's|leader's) session)\b`)

	// gapWord is avoided in messages, which say that rows are missing instead.
	gapWord = regexp.MustCompile(`(?i)\bgaps?\b`)

	// otherMeaning matches error codes, which are stable.
	otherMeaning = regexp.MustCompile(`(?i)audit-failing|table-audit-index`)

	sqlSyntax = regexp.MustCompile(`\b(SELECT|FROM|WHERE|SET|INTO)\b|state (=|<>) '`)

	// markup matches HTML tags, the targets of links, and quoted names such as `refill`.
	markup = regexp.MustCompile("<[^<>\n]+>|\\]\\([^)]+\\)|`[\\w-]+`|\\w+=\\w+")

	scriptString = regexp.MustCompile("\"[^\"\n]*\"|`[^`]*`")
)

func TestMessagesUseNoInternalWords(t *testing.T) {
	for name, text := range readTextFiles(t) {
		if strings.HasSuffix(name, "_test.go") || strings.HasPrefix(name, "internal/test/") {
			continue
		}

		for _, message := range stringsOf(name, text) {
			// A single word is a name: a key, a code or a stored value.
			if !strings.Contains(message, " ") || sqlSyntax.MatchString(message) {
				continue
			}

			expectNoInternalWord(t, name, message)

			if gapWord.MatchString(message) {
				t.Errorf("%s: say what the gap is: %s", name, message)
			}
		}
	}
}

func TestPagesForUsersUseNoInternalWords(t *testing.T) {
	for _, name := range append(documentationPages(t), "README.md") {
		if strings.HasPrefix(name, "docs/design/") {
			continue
		}

		for line := range strings.Lines(readPage(t, name)) {
			expectNoInternalWord(t, name, markup.ReplaceAllString(line, ""))
		}
	}
}

func expectNoInternalWord(t *testing.T, file, text string) {
	t.Helper()

	if word := internalWord.FindString(otherMeaning.ReplaceAllString(text, "")); word != "" {
		t.Errorf("%s: instead of %q, say what happens: %s", file, word, strings.TrimSpace(text))
	}
}

// stringsOf returns the text that a source file could show to a user.
func stringsOf(name, source string) []string {
	switch path.Ext(name) {
	case ".go":
		return goStrings(source)
	case ".js":
		return scriptString.FindAllString(source, -1)
	case ".html":
		return slices.Collect(strings.Lines(markup.ReplaceAllString(source, "")))
	default:
		return nil
	}
}

func goStrings(source string) (values []string) {
	var tokens scanner.Scanner
	tokens.Init(token.NewFileSet().AddFile("", -1, len(source)), []byte(source), nil, 0)

	for {
		_, kind, literal := tokens.Scan()
		if kind == token.EOF {
			return values
		}

		if value, err := strconv.Unquote(literal); kind == token.STRING && err == nil {
			values = append(values, value)
		}
	}
}
