package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"
)

func printf(w io.Writer, format string, args ...any) error {
	if _, err := fmt.Fprintf(w, format, args...); err != nil {
		return fmt.Errorf("write output: %w", err)
	}
	return nil
}

// print writes the document as JSON if --json was given, else the text.
func (o *options) print(document any, format string, args ...any) error {
	if !o.json {
		return printf(o.stdout, "%s", printableLines(fmt.Sprintf(format, args...)))
	}
	encoder := json.NewEncoder(o.stdout)
	encoder.SetEscapeHTML(false)
	encoder.SetIndent("", "  ")
	if err := encoder.Encode(document); err != nil {
		return fmt.Errorf("write JSON: %w", err)
	}
	return nil
}

// jsonLines is standard error with log lines in JSON.
type jsonLines struct{ *options }

func (l jsonLines) Write(line []byte) (int, error) {
	l.loggedJSON.Store(true)
	return l.stderr.Write(line)
}

// sayProblem writes a problem and its hint to standard error, in the format of the log lines before it.
func (o *options) sayProblem(label, problem, hint string) {
	if o.logFormat == "json" || o.loggedJSON.Load() {
		slog.New(slog.NewJSONHandler(o.stderr, nil)).Error("outbox-cdc", "error", problem, "hint", hint)
		return
	}
	_ = printf(o.stderr, "%s: %s\nhint: %s\n", label, printableLines(problem), printableLines(hint)) // the exit code says the same
}

func textOr[T any](v *T, without string) string {
	if v == nil {
		return without
	}
	return fmt.Sprint(*v)
}

func bytesOr[N int64 | uint64](n *N, without string) string {
	if n == nil {
		return without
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
