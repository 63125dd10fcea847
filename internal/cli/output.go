package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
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
		return printf(o.stdout, format, args...)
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
	_ = printf(o.stderr, "%s: %s\nhint: %s\n", label, problem, hint) // the exit code says the same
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
