package printable

import (
	"fmt"
	"io"
	"strconv"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

// Line escapes the characters with which a row's value could control a terminal or forge a
// line of output. Invalid UTF-8 becomes the replacement character.
func Line(value string) string {
	return escapeControls(value, "")
}

// Lines is like [Line] for text that is already laid out.
func Lines(text string) string {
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

// JSON returns a writer that escapes the characters that [Line] escapes and the JSON encoders do not, such as U+009B
// and U+202E. They can occur only in strings, whose values stay the same. Each write must be a whole document.
func JSON(out io.Writer) io.Writer {
	return jsonWriter{out: out}
}

type jsonWriter struct {
	out io.Writer
}

func (w jsonWriter) Write(document []byte) (int, error) {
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
