package cli

import (
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/dustin/go-humanize"
)

func formatTime(t time.Time) string {
	return t.UTC().Format(time.RFC3339)
}

func textOr[T any](v *T, fallback string) string {
	if v == nil {
		return fallback
	}

	return fmt.Sprint(*v)
}

func bytesOr[N int64 | uint64](n *N, fallback string) string {
	if n == nil {
		return fallback
	}

	return humanize.IBytes(uint64(max(*n, 0)))
}

func listOrNone(list []string) string {
	if len(list) == 0 {
		return "none"
	}

	return strings.Join(list, ", ")
}

// printable escapes the characters with which a row's value could control a terminal or forge a
// line of output. Invalid UTF-8 becomes the replacement character.
func printable(value string) string {
	return escapeControls(value, "")
}

// printableLines is printable for text that is already laid out.
func printableLines(text string) string {
	return escapeControls(text, "\n\t")
}

func escapeControls(text, except string) string {
	var escaped strings.Builder

	for _, r := range text {
		if strconv.IsGraphic(r) || strings.ContainsRune(except, r) {
			escaped.WriteRune(r)
		} else {
			escaped.WriteString(strings.Trim(strconv.QuoteRune(r), "'"))
		}
	}

	return escaped.String()
}

// printableJSON escapes the characters that [printable] escapes and the JSON encoders do not, such as U+009B and
// U+202E. They can occur only in strings, whose values stay the same. Each write must be a whole document.
type printableJSON struct {
	out io.Writer
}

func (w printableJSON) Write(document []byte) (int, error) {
	escaped := make([]byte, 0, len(document))

	for _, r := range string(document) {
		// The encoder has escaped these in strings, so any that remain are white space between values.
		if r < ' ' || strconv.IsGraphic(r) {
			escaped = utf8.AppendRune(escaped, r)
			continue
		}

		for _, unit := range utf16.AppendRune(nil, r) {
			escaped = fmt.Appendf(escaped, `\u%04x`, unit)
		}
	}

	if _, err := w.out.Write(escaped); err != nil {
		return 0, err
	}

	return len(document), nil
}

// fieldList lays out labeled values, one per line, and escapes control characters in them.
type fieldList struct {
	indent     string
	labelWidth int
	text       strings.Builder
}

func (l *fieldList) add(label, value string) {
	fmt.Fprintf(&l.text, "%s%-*s %s\n", l.indent, l.labelWidth, label, printable(value))
}

func (l *fieldList) addf(label, format string, args ...any) {
	l.add(label, fmt.Sprintf(format, args...))
}

// addKnown omits a nil value.
func (l *fieldList) addKnown(label string, value *string) {
	if value != nil {
		l.add(label, *value)
	}
}

func (l *fieldList) String() string {
	return l.text.String()
}
